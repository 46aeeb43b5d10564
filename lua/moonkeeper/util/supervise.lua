-- Runs a callback of the script for library code that retries it after a failure.
local core = require "moonkeeper.core"

--- Calls fn(...) in a new task, which owns the tasks, timers, hooks and processes that fn starts,
--- and waits until all of them have ended. An uncaught error in any of them is reported at once and
--- stops the others.
---@param where string Label for error reports.
---@return boolean ok
---@return any result The first result of fn, or the error.
---@return string? text The public text of the error, with its line.
return function(where, fn, ...)
  local owner = core.spawn_supervised(where, fn, ...)
  -- The error of a task that is being joined counts as handled, and is not reported. So wait
  -- without joining, and join afterward only to fetch the result.
  core.wait_task(owner)
  local result, err = owner:join()
  if core.failed(owner) then
    return false, err, core.health.describe_error(err, owner)
  end
  return true, result
end
