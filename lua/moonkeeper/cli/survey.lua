-- Collects the status of every member. This needs no quorum, and an unreachable member is not an error.
local cli = require "moonkeeper.cli"
local lagging = require "moonkeeper.util.lagging"

local MEMBER_TIMEOUT_MS = 1000
local LAGGING_MS = 3000 -- interval between the searches for nodes that do not apply the log

---@class survey.Node
---@field id string
---@field client string Client address, or "" if it is unknown.
---@field voter boolean?
---@field status table? Nil if the member is unreachable.
---@field endpoint string? Endpoint of the contacted node, if requests go there instead of to `client`.
---@field is_relayed boolean? True if the member has replied only through the contacted node.

---@class survey.Cluster
---@field contacted table Status of the first node that replied.
---@field nodes survey.Node[] All members, sorted by ID.
---@field statuses table[] Statuses of the reachable members.
---@field leader table? Status of the node with the highest term among the nodes that claim to be the leader.

local survey = {}

-- Returns a survey.Node's reply to a method such as "status", or nil if it is unreachable. A local client
-- sends the request through the local node, because no other node can authenticate that client.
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

-- Returns the survey.Node for a member. Behind a tunnel or a single published port, the members' client
-- addresses lead nowhere, or to the wrong node. The contacted node then relays the requests.
local function fetch_node(member, contacted)
  local node = { id = member.id, client = member.client, voter = member.voter }
  if member.id == contacted.id then
    node.status = contacted
    node.endpoint = cli.last_endpoint()
    return node
  end
  local status = survey.ask(node, "status")
  if status and status.id == node.id and status.cluster == contacted.cluster then
    node.status = status
  elseif not cli.local_socket() then -- With the local socket, the first request was already relayed.
    node.endpoint = cli.last_endpoint()
    node.status = survey.ask(node, "status")
    node.is_relayed = node.status ~= nil
  end
  return node
end

local function find_leader(statuses)
  local leader
  for _, status in ipairs(statuses) do
    if status.role == "leader" then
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
  cli.trust_members(contacted) -- The client's token may lack the keys of members that have joined since.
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

local next_search_ms -- nil until the first call of note_lagging_nodes()
local has_noted = {} -- by node ID

--- To be called repeatedly while a command waits for the nodes. If the wait lasts, names each node that
--- cannot follow commands, once.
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
