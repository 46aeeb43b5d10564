-- Detects lock requests that wait for their own task.
local core = require "moonkeeper.core"
local leases_by_task = require "moonkeeper.api.lease.by_task"

local deadlocks = {}

local last_acquired = setmetatable({}, { __mode = "v" }) -- this app's locks, by name

---@param lock lock.Lock
function deadlocks.note_acquired(lock)
  last_acquired[lock.name] = lock
end

-- Raises an error if the lock cannot be released before the current task has acquired it.
function deadlocks.check(name, line)
  local other = last_acquired[name]
  if not other or not other:is_valid() then
    return
  end
  local work = other.lease.work
  local is_awaited_by_work = work and core.is_awaited_by(work)
  if is_awaited_by_work or (other.hold and other.hold:awaits_current_task()) then
    local text = "cannot acquire the lock %s at %s: the request at %s holds it, and waits for this one. "
      .. "Locks are not reentrant; pass the lock to the inner function instead"
    error(text:format(name, line, other.line), 0)
  end
end

-- Returns true if the current task runs under a lock with this name, whose holder may later wait
-- for it.
function deadlocks.is_under_lock(name)
  local other = last_acquired[name]
  if not other then
    return false
  end
  if other.hold then
    return other.hold.roles[core.current()] ~= nil
  end
  -- lock.with() has taken the lock, so its lease encloses the tasks under it.
  local enclosing = core.lookup_inherited(leases_by_task)
  while enclosing and enclosing ~= other.lease do
    enclosing = enclosing.outer
  end
  return enclosing ~= nil
end

return deadlocks
