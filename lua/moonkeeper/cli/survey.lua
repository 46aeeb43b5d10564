-- Collects the status of every member. This needs no quorum, and an unreachable member is not an error.
local cli = require "moonkeeper.cli"

local MEMBER_TIMEOUT_MS = 1000

---@class survey.Node
---@field id string
---@field client string Client address, or "" if it is unknown.
---@field voter boolean?
---@field status table? Nil if the member is unreachable.

---@class survey.Cluster
---@field contacted table Status of the first node that replied.
---@field nodes survey.Node[] All members, sorted by ID.
---@field statuses table[] Statuses of the reachable members.
---@field leader table? Status of the node with the highest term among those that claim to be the leader.

local survey = {}

-- Returns a member's reply to a method such as "status", or nil if the member is unreachable. A local client
-- sends the request through the local node, because no other node can authenticate that client.
function survey.ask(member, method)
  if member.client == "" then
    return nil
  end
  local timeout_ms = math.min(cli.timeout_ms(), MEMBER_TIMEOUT_MS)
  local socket = cli.local_socket()
  if socket then
    return cli.request_node(socket, timeout_ms, method, member.id)
  end
  return cli.request_node(member.client, timeout_ms, method)
end

local function new_node(member, status)
  return {
    id = member.id,
    client = member.client,
    voter = member.voter,
    status = status,
  }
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
  cli.trust_members(contacted)
  local nodes = {}
  for i, member in ipairs(contacted.members) do
    local status = contacted
    if member.id ~= contacted.id then
      status = survey.ask(member, "status")
    end
    nodes[i] = new_node(member, status)
  end
  if #nodes == 0 then -- The node has not joined a cluster yet.
    nodes[1] = new_node(contacted, contacted)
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

return survey
