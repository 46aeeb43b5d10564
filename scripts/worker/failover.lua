-- Moves a worker that keeps failing to a node on which it has not failed recently.
local mk = require "moonkeeper"

local failover = {}

local me = mk.info().id

local function given_up_key(settings, node) return settings.prefix .. "/given_up/" .. node end

-- The failures of other workers do not exclude a node, or one broken worker would pin all others.
local function is_avoided(settings, state, node)
  if not state.failed_on[node] then return false end
  local record, err = mk.kv.get(given_up_key(settings, node))
  if record == nil then return err ~= nil end
  local at_ms = type(record) == "table" and math.tointeger(record.at_ms) or 0
  return mk.time.wall_ms() - at_ms < settings.avoid_ms
end

local function find_node(settings, worker, state)
  for _, member in ipairs(mk.cluster.members()) do
    local can_own = member.online and (member.voter or state.owner.ticket ~= nil)
    if member.id ~= me and can_own and mk.job.is_eligible(worker, member.id)
      and not is_avoided(settings, state, member.id) then
      return member.id
    end
  end
end

-- Records that the worker cannot run on this node, and tries to move it. A move cancels the caller.
function failover.try(settings, worker, state)
  local fields = { worker = worker.name, reason = state.reason }
  state.owner.write { op = "set", key = given_up_key(settings, me),
    value = { worker = worker.name, reason = state.reason, at_ms = mk.time.wall_ms() } }
  state.failed_on[me] = true
  state:write "waiting"
  local node = find_node(settings, worker, state)
  if not node then return mk.log.error("worker: failing, but no other node is eligible", fields) end
  if not state.owner.can_move() then
    return mk.log.error("worker: failing, but a leadership transfer would restart other work", fields)
  end
  mk.log.warn("worker: failing, moving to another node", fields)
  local _, err = state.owner.move(node)
  mk.log.warn("worker: cannot move to another node", { worker = worker.name, err = tostring(err) })
end

-- Deletes this node's failure record after a worker has become healthy on it.
function failover.clear(settings, owner) owner.write { op = "delete", key = given_up_key(settings, me) } end

return failover
