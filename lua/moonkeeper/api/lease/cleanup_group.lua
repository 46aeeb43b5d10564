-- Lets library code wait for the cleanup commands that a script's function has deferred, before it
-- calls the function again. That includes the commands of the function's locks, because a canceled
-- call of mk.lock.with does not wait for them.
local core = require "moonkeeper.core"

---@class cleanup_group.Group
---@field pending mk.TaskEvent[] `cleaned` of each lease that has commands.
---@field tenure lease.LeaderTenure? Has the commands that were deferred without a lease.
local Group = {}
Group.__index = Group

local cleanup_group = {}

local groups = setmetatable({}, { __mode = "k" }) ---@type table<mk.Task, cleanup_group.Group>

--- Returns a group that collects the commands of a task and its descendants.
---@param work mk.Task
---@return cleanup_group.Group
function cleanup_group.enter(work)
  groups[work] = setmetatable({ pending = {} }, Group)
  return groups[work]
end

--- Returns the group of the current task, or nil.
---@return cleanup_group.Group?
function cleanup_group.find()
  return next(groups) and core.lookup_inherited(groups)
end

--- Makes finish() wait for the commands of a lease.
---@param cleaned mk.TaskEvent
function Group:add(cleaned)
  local pending = { cleaned } -- The list is rebuilt to drop the cleanups that are over.
  for _, other in ipairs(self.pending) do
    if other ~= cleaned and not other.is_set then
      table.insert(pending, other)
    end
  end
  self.pending = pending
end

--- Returns true if a command without a lease has been refused because there were too many.
---@return boolean
function Group:has_overflowed()
  return self.tenure ~= nil and #self.tenure.cleanups > core.CLEANUPS_MAX
end

--- Returns once the commands have succeeded or have run out of time. The function must have ended.
---@async
function Group:finish()
  for _, cleaned in ipairs(self.pending) do
    cleaned:wait()
  end
  local tenure = self.tenure
  if tenure then
    self.tenure = nil
    tenure:run_commands()
  end
end

return cleanup_group
