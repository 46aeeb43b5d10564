-- The *turn* is the right of one host to install new files for a service, which is a group of
-- templates that are reloaded together. It applies to templates with the setting `serial`. All
-- functions raise errors.
--
-- A lock admits one host at a time, in order, and stops the commands of a host that loses its
-- quorum. Because a lock ends with the app, a host also writes its ID to a key before it installs a
-- rendering, and deletes the key when it is up to date. That key keeps the turn through failures,
-- restarts and deployments. Each serial template has such a key, and any of them holds up the whole
-- service.
local mk = require "moonkeeper"
local failure = require "template.failure"
local settings = require "template.settings"

-- A node loses the turn after it has been offline for DOWN_MS. That must outlast a restart or a
-- stall, which would otherwise pass a bad rendering on to the next host.
local DOWN_MIN_MS = 10000
local DOWN_MS = math.max(DOWN_MIN_MS, mk.info().stall_tolerance_ms)

local me = mk.info().id
local lock_name = "template/" .. mk.info().app
local offline_since_ms = {} -- by node ID

mk.on("node_online", function(ev)
  offline_since_ms[ev.id] = nil
end)

local turn = {}

function turn.key(spec)
  return ("lock/%s/turn%s"):format(lock_name, spec.destination)
end

-- Returns the ID in a template's key, and the version of that key, or nil.
local function read(spec)
  local id, err, record = mk.kv.get(turn.key(spec))
  failure.check_request("read the turn", err)
  return id, record and record.version
end

-- Returns true if a node is not a member, or has been offline for DOWN_MS since this function first
-- saw that.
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

--- Calls fn(lock) while no other host does.
function turn.with_lock(fn)
  local _, err = mk.lock.with(lock_name, fn)
  failure.check_request("hold the turn", err)
end

-- Returns the ID of the node that keeps the turn, or nil. The key of another node does not count if
-- that node is down or no longer eligible for the template. If two nodes have a key each, both may
-- proceed, because they would otherwise wait for each other.
local function find_keeper(definition)
  local keeper
  for _, spec in ipairs(definition.templates) do
    local id = spec.serial and read(spec)
    if id == me then
      return me
    elseif id and not is_down(id) and mk.cluster.is_eligible(settings.placement(spec), id) then
      keeper = id
    end
  end
  return keeper
end

--- Takes the turn, or returns the ID of the other node that keeps it.
---@param definition template.Definition
---@param specs template.Spec[] The templates that apply to this host.
function turn.take(definition, specs, lock)
  local keeper = find_keeper(definition)
  if keeper == me then
    return nil
  elseif keeper then
    return keeper
  elseif not mk.cluster.is_eligible() then
    return nil -- A drained host holds up no other.
  end
  for _, spec in ipairs(specs) do
    if spec.serial then
      local _, err = mk.kv.set(turn.key(spec), me, { fence = lock, reserve = true })
      failure.check_request("take the turn", err)
    end
  end
  return nil
end

--- Ends this node's turn, if it has it.
function turn.release(definition)
  for _, spec in ipairs(definition.templates) do
    local id, version = read(spec)
    if id == me then
      local _, err = mk.kv.delete(turn.key(spec), { if_version = version })
      failure.check_request("end the turn", err)
    end
  end
end

return turn
