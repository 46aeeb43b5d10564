-- mk.cluster: the members, and calls between nodes.
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local nodes = require "moonkeeper.job.nodes"

local cluster = {
  members = core.members,
  handle = core.handle,
}

local function check_id(id)
  if id ~= nil and type(id) ~= "string" then error("member ID must be a string, got " .. type(id), 3) end
end

function cluster.labels(id)
  check_id(id)
  local is_synced, err = nodes.wait_until_synced()
  if not is_synced then return nil, err end
  return nodes.labels(id)
end

function cluster.is_eligible(opts, id)
  names.check_options(opts, { nodes = "table", labels = "table" }, 2)
  check_id(id)
  local is_synced, err = nodes.wait_until_synced()
  if not is_synced then return nil, err end
  return nodes.is_eligible(opts or {}, id)
end

-- Calls the handler for a topic on the given node and returns its result.
function cluster.call(id, topic, payload, ms)
  if ms ~= nil and (type(ms) ~= "number" or ms < 0) then
    error("expected a duration in ms, got " .. names.describe_number(ms), 2)
  end
  return core.cluster_call(id, topic, payload, ms and math.floor(ms))
end

return cluster
