-- The turn of a template with `serial`. All functions raise errors.
--
-- A lock admits one host at a time, in order, and stops the commands of a host that loses its quorum. Because
-- a lock ends with the app, a host also writes its ID to a key before it installs a rendering, and deletes
-- the key when it is up to date. That key keeps the turn through failures, restarts and deployments.
local mk = require "moonkeeper"
local destination = require "template.destination"

-- A restart or a stall of the node must not pass a bad rendering on to the next host.
local DOWN_MS = math.max(10000, mk.info().stall_tolerance_ms)

local me = mk.info().id
local lock_name = "template/" .. mk.info().app -- The templates of an app may belong to one service.
local offline_since_ms = {} -- by node ID

mk.on("node_online", function(ev)
  offline_since_ms[ev.id] = nil
end)

local turn = {}

function turn.key(spec)
  return ("lock/%s/turn%s"):format(lock_name, spec.destination)
end

local function read(spec)
  local id, err, record = mk.kv.get(turn.key(spec))
  if err then
    error("cannot read the turn: " .. err, 0)
  end
  return id, record and record.version
end

local function is_down(id)
  for _, member in ipairs(mk.cluster.members()) do
    if member.id == id then
      if member.online then
        return false
      end
      offline_since_ms[id] = offline_since_ms[id] or mk.time.now_ms()
      return mk.time.now_ms() - offline_since_ms[id] >= DOWN_MS
    end
  end
  return true
end

--- Calls fn(lock) while no other host does, and returns its first result.
function turn.with_lock(fn)
  local result, err = mk.lock.with(lock_name, fn)
  if err then
    error("cannot hold the turn: " .. err, 0)
  end
  return result
end

--- Takes the turn, or returns the ID of the other node that keeps it.
function turn.take(spec, lock)
  if read(spec) == me then
    return nil
  end
  -- A bad value could otherwise reach one host through each template of the service. During a deployment,
  -- the settings may no longer contain `spec`.
  for _, other in ipairs { spec, table.unpack(mk.config.get "templates") } do
    local id = other.serial
      and destination.service(other) == destination.service(spec)
      and read(other)
    local placement = { nodes = other.nodes, labels = other.labels } -- A broken runner does not end the turn.
    if id and id ~= me and not is_down(id) and mk.cluster.is_eligible(placement, id) then
      return id
    end
  end
  if not mk.cluster.is_eligible() then
    return nil -- A drained host holds up no other.
  end
  local _, err = mk.kv.set(turn.key(spec), me, { fence = lock, reserve = true })
  if err then
    error("cannot take the turn: " .. err, 0)
  end
end

--- Ends this node's turn, if it has it.
function turn.release(spec)
  local id, version = read(spec)
  if id ~= me then
    return
  end
  local _, err = mk.kv.delete(turn.key(spec), { if_version = version })
  if err then
    error("cannot end the turn: " .. err, 0)
  end
end

return turn
