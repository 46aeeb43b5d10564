-- Collects the status of every member. This needs no quorum, and an unreachable member is not an
-- error.
--
-- Such an answer can have gaps. A command must not present it as complete, so this module also
-- explains on stderr what could not be asked.
local cli = require "moonkeeper.cli"
local lagging = require "moonkeeper.util.lagging"

local MEMBER_TIMEOUT_MS = 1000
local LAGGING_MS = 3000 -- interval between the searches for nodes that do not apply the log
local POLL_MS = 50
-- The problems of a node whose state may be older than the cluster's, although it has a leader.
local IS_BEHIND = {
  apply_stalled = true,
  catching_up = true,
  disk_full = true,
  quarantined = true,
  stuck = true,
}

---@class survey.Node
---@field id string
---@field client string Client address, or "" if it is unknown.
---@field voter boolean?
---@field status table? Nil if the member is unreachable.
---@field err table? Error of the first request for that status.
---@field endpoint string? Endpoint of the contacted node, if requests go there instead of to `client`.
---@field is_relayed boolean? True if the member has replied only through the contacted node.

---@class survey.Cluster
---@field contacted table Status of the first node that replied.
---@field nodes survey.Node[] All members, sorted by ID.
---@field statuses table[] Statuses of the reachable members.
---@field leader table? Status of the node with the highest term among the nodes that claim to be the leader.

local survey = {}

-- Returns a survey.Node's reply to a method such as "status", or nil if it is unreachable. A local
-- client sends the request through the local node, because no other node can authenticate that
-- client.
function survey.ask(node, method)
  local timeout_ms = math.min(cli.timeout_ms(), MEMBER_TIMEOUT_MS)
  local endpoint = cli.local_socket() or node.endpoint
  if endpoint then
    return cli.request_node(endpoint, timeout_ms, method, node.id)
  end
  if node.client == "" then
    return nil
  end
  return cli.request_node(node.client, timeout_ms, method)
end

-- Returns the survey.Node for a member. Behind a tunnel or a single published port, the members'
-- client addresses lead nowhere, or to the wrong node. The contacted node then relays the requests.
local function fetch_node(member, contacted)
  local node = { id = member.id, client = member.client, voter = member.voter }
  if member.id == contacted.id then
    node.status = contacted
    node.endpoint = cli.last_endpoint()
    return node
  end
  local status, err = survey.ask(node, "status")
  node.err = err
  if status and status.id == node.id and status.cluster == contacted.cluster then
    node.status = status
  elseif not cli.local_socket() then
    -- With the local socket, the first request was already relayed.
    node.endpoint = cli.last_endpoint()
    node.status = survey.ask(node, "status")
    node.is_relayed = node.status ~= nil
  end
  return node
end

local function has_problem(status, codes)
  for _, problem in ipairs(status.problems or {}) do
    if codes[problem.code] then
      return true
    end
  end
  return false
end

--- Returns true if a node knows no leader, or only one that it can no longer reach. A leader that
--- has lost its quorum keeps its role for an election timeout.
function survey.lacks_leader(status)
  return status.leader == "" or has_problem(status, { no_quorum = true })
end

--- Returns true if a node has yet to start the deployed apps.
function survey.is_starting(status)
  return status.is_starting_apps
end

local function find_leader(statuses)
  local leader
  for _, status in ipairs(statuses) do
    if status.role == "leader" and not survey.lacks_leader(status) then
      if not leader or status.term > leader.term then
        leader = status
      end
    end
  end
  return leader
end

-- Returns a survey.Cluster, or nil and an error if no node replies.
function survey.try_collect()
  local contacted, err = cli.request "status"
  if err then
    return nil, err
  end
  -- The client's token may lack the keys of members that have joined since.
  cli.trust_members(contacted)
  local nodes = {}
  for i, member in ipairs(contacted.members) do
    nodes[i] = fetch_node(member, contacted)
  end
  if #nodes == 0 then -- The node has not joined a cluster yet.
    nodes[1] = { id = contacted.id, client = contacted.client, status = contacted }
  end
  table.sort(nodes, function(a, b)
    return a.id < b.id
  end)
  local statuses = {}
  for _, node in ipairs(nodes) do
    if node.status then
      table.insert(statuses, node.status)
    end
  end
  return {
    contacted = contacted,
    nodes = nodes,
    statuses = statuses,
    leader = find_leader(statuses),
  }
end

-- Like try_collect(), but exits on failure.
function survey.collect()
  return cli.check(survey.try_collect())
end

-- ---- gaps ---------------------------------------------------------------------------------------

-- A leader that has not answered in time is a gap like any other member, if its followers reach it.
local function has_leader(cluster)
  return cluster.leader ~= nil or not survey.lacks_leader(cluster.contacted)
end

--- Returns true if nodes that run deployed apps have replied, but none of them has started those.
function survey.is_waiting_for_apps(cluster)
  local is_waiting = false
  for _, status in ipairs(cluster.statuses) do
    if status.deployed_apps then
      if not survey.is_starting(status) then
        return false
      end
      is_waiting = true
    end
  end
  return is_waiting
end

local function has_unlisted_singletons(cluster)
  for _, status in ipairs(cluster.statuses) do
    for _, app in ipairs(status.apps) do
      if app.unlisted_work and app.unlisted_work.singletons then
        return true
      end
    end
  end
  return false
end

--- Returns true if the statuses are about to show apps or singletons that they lack now.
function survey.is_settling(cluster)
  if not has_leader(cluster) then
    return false
  end
  return survey.is_waiting_for_apps(cluster) or has_unlisted_singletons(cluster)
end

--- Repeats the survey while `must_wait` is true, at most until the deadline. Returns the last one.
---@param must_wait fun(cluster: survey.Cluster): any
---@param cluster survey.Cluster The first survey.
function survey.repeat_while(must_wait, cluster, deadline_ms)
  while must_wait(cluster) and cli.now_ms() < deadline_ms do
    cli.sleep(POLL_MS)
    cluster = survey.collect()
  end
  return cluster
end

--- Like collect(), but waits while the cluster is settling. The default deadline is --timeout.
function survey.collect_settled(deadline_ms)
  deadline_ms = deadline_ms or cli.now_ms() + cli.timeout_ms()
  return survey.repeat_while(survey.is_settling, survey.collect(), deadline_ms)
end

-- Returns why the state of a node that has replied may be older than the leader's, or nil.
local function describe_lag(cluster, status)
  if has_leader(cluster) and survey.lacks_leader(status) then
    return status.id .. " cannot reach the leader, so its answer may be out of date"
  elseif has_problem(status, IS_BEHIND) then
    return status.id .. " does not apply the log, so its answer may be out of date"
  end
  return nil
end

-- Returns why a survey.Node's apps and singletons may be missing or out of date, or nil.
local function describe_gap(cluster, node)
  if not node.status then
    return node.id .. " is unreachable, so work that only it knows is missing"
  end
  if node.status.deployed_apps and survey.is_starting(node.status) then
    local reason = survey.lacks_leader(node.status) and ", because it has no leader" or " yet"
    return node.id .. " has not started the deployed apps" .. reason
  end
  return describe_lag(cluster, node.status)
end

--- Explains why the apps and singletons of a survey may be incomplete. Returns true if they may.
function survey.note_gaps(cluster)
  local has_gaps = not has_leader(cluster)
  if has_gaps then
    cli.note_once "there is no leader, so this answer may be incomplete or out of date"
  end
  for _, node in ipairs(cluster.nodes) do
    local gap = describe_gap(cluster, node)
    if gap then
      has_gaps = true
      cli.note_once(gap)
    end
  end
  return has_gaps
end

--- Exits unless the nodes have started their apps, so that the survey shows which work exists.
---@param operation string Completes the sentence "cannot ...".
function survey.require_apps(cluster, operation)
  local hint = "Run moonkeeper status to find the cause"
  if survey.is_settling(cluster) then
    cli.fail("busy", ("cannot %s: the nodes are still starting their apps"):format(operation), hint)
  end
  if survey.is_waiting_for_apps(cluster) then
    cli.fail("not_leader", ("cannot %s: there is no leader"):format(operation), hint)
  end
end

--- Returns the result of read(...), which queries the contacted node at the level cli.APPLIED. If
--- that fails, it says so and returns nil. It also says if that node is behind the leader.
---@param subject string Completes the sentence "cannot read ...".
function survey.read_state(cluster, subject, read, ...)
  local lag = describe_lag(cluster, cluster.contacted)
  if lag then
    cli.note_once(lag)
  end
  local result, err
  if cluster.contacted.last_applied == 0 then -- The query would wait for the first entry.
    err = { message = cluster.contacted.id .. " has no state yet" }
  else
    result, err = read(...)
  end
  -- A state machine is installed with its first data, so its absence is an answer.
  if err and err.reason ~= "unknown_machine" then
    cli.note_once(("cannot read %s: %s"):format(subject, err.message))
  end
  return result
end

--- Like cli.call(), for a method that describes the cluster from the state of one node. Says if
--- that state may be out of date.
function survey.call_local(method)
  local result = cli.call(method)
  -- Unlike the status, the health needs no permission. It has `problems` only for an observer.
  local timeout_ms = math.min(cli.timeout_ms(), MEMBER_TIMEOUT_MS)
  local health = cli.request_node(cli.last_endpoint(), timeout_ms, "health")
  if health and not health.has_leader then
    cli.note_once "the contacted node has no leader, so its answer may be out of date"
  elseif not health or health.is_stale or has_problem(health, IS_BEHIND) then
    cli.note_once "the contacted node may not apply the log, so its answer may be out of date"
  end
  return result
end

-- ---- waiting ------------------------------------------------------------------------------------

local next_search_ms -- nil until the first call of note_lagging_nodes()
local has_noted = {} -- by node ID

--- To be called repeatedly while a command waits for the nodes. If the wait lasts, names each node
--- that cannot follow commands, once.
function survey.note_lagging_nodes()
  next_search_ms = next_search_ms or cli.now_ms() + LAGGING_MS
  if cli.now_ms() < next_search_ms then
    return
  end
  local cluster = survey.try_collect()
  next_search_ms = cli.now_ms() + LAGGING_MS
  for _, status in ipairs(cluster and cluster.statuses or {}) do
    local text = lagging.describe(status)
    if text and not has_noted[status.id] then
      has_noted[status.id] = true
      cli.note(text)
    end
  end
end

return survey
