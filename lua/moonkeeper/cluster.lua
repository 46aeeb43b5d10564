-- mk.cluster: membership changes and messaging between nodes.
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"

local cluster = {
  members = core.members,
  handle = core.handle,
}

local function membership_method(method)
  return function(id, ...)
    if type(id) ~= "string" then error("member ID must be a string, got " .. type(id), 2) end
    local members, err = core.request(method, id, ...)
    if not members then return nil, err end
    return true
  end
end

-- Adds a learner. Start the new node with the same configuration as the other members.
local add = membership_method "members_add"
function cluster.add(id, addr)
  if type(addr) ~= "string" then error("add(id, addr): addr must be a peer address", 2) end
  return add(id, addr)
end

cluster.promote = membership_method "members_promote"
cluster.remove = membership_method "members_remove"

-- Returns the state quota and this node's current quota usage.
function cluster.quota() return core.request "quota" end

function cluster.status(id)
  if id ~= nil and type(id) ~= "string" then error("member ID must be a string, got " .. type(id), 2) end
  return core.request("status", id)
end

function cluster.hooks() return core.request "hooks" end

-- Calls the handler for a topic on the given node and returns its result.
function cluster.call(id, topic, payload, ms)
  if ms ~= nil and (type(ms) ~= "number" or ms < 0) then
    error("expected a duration in ms, got " .. names.describe_number(ms), 2)
  end
  return core.cluster_call(id, topic, payload, ms and math.floor(ms))
end

-- Sends a message to the `message` hooks of a node. Delivery is not guaranteed.
function cluster.send(id, topic, payload) return core.cluster_send(id, topic, payload) end

return cluster
