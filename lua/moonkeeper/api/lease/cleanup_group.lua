-- Lets library code wait for the cleanup commands that a script's function has deferred, before it
-- calls the function again. That includes the commands of the function's locks, because a canceled
-- call of mk.lock.with does not wait for them.
local core = require "moonkeeper.core"

---@class cleanup_group.Group
---@field pending mk.TaskEvent[] `cleaned` of each lease that has commands.
---@field tenure lease.LeaderTenure? Has the commands that were deferred without a lease.
---@field divisible_call mk.Task? The current call, if it can be repeated with less to do.
---@field has_overflowed boolean? True if that call was canceled for having too many commands.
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

--- Cancels the call of the current task if it is divisible, and otherwise returns. To be called
--- when a command does not fit. Unlike an error, the cancellation is not reported, and the function
--- cannot ignore it and skip a part of its work.
function cleanup_group.cancel_divisible_call()
  local group = cleanup_group.find()
  if group and group.divisible_call then
    group.has_overflowed = true
    group.divisible_call:cancel "the call has too many cleanup commands"
    core.check()
  end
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
