-- Collects the status of every member.
local cli = require "moonkeeper.cli"

local MEMBER_TIMEOUT_MS = 1000

local survey = {}

-- Returns a member's reply to a method such as "status", or nil if the member is unreachable. A local client
-- sends the request through the local node, because no other node can authenticate that client.
function survey.ask(member, method)
  if member.client == "" then
    return nil
  end
  local timeout_ms, socket = math.min(cli.timeout_ms(), MEMBER_TIMEOUT_MS), cli.local_socket()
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

-- Returns nil and an error if no node replies, or a table with these fields:
--   contacted  status of the first node that replied
--   nodes      all members, sorted by ID
--   statuses   statuses of the reachable members
--   leader     status of the node with the highest term among those that claim to be the leader, or nil
function survey.try_collect()
  local contacted, err = cli.request "status"
  if err then
    return nil, err
  end
  local nodes, statuses, leader = {}, {}, nil
  cli.trust_members(contacted)
  for i, member in ipairs(contacted.members) do
    nodes[i] =
      new_node(member, member.id == contacted.id and contacted or survey.ask(member, "status"))
  end
  nodes[1] = nodes[1] or new_node(contacted, contacted) -- The node has not joined a cluster yet.
  table.sort(nodes, function(a, b)
    return a.id < b.id
  end)
  for _, node in ipairs(nodes) do
    local status = node.status
    statuses[#statuses + 1] = status
    if status and status.role == "leader" and (not leader or status.term > leader.term) then
      leader = status
    end
  end
  return { contacted = contacted, nodes = nodes, statuses = statuses, leader = leader }
end

-- Like try_collect(), but exits on failure.
function survey.collect()
  return cli.check(survey.try_collect())
end

return survey
