-- Ends a *tenure*, one period as the holder of a group (see service.holder), when one of its steps
-- fails.
local mk = require "moonkeeper"

local tenure = {}

--- Ends the tenure as a failure, unless it is already ending. Does not return.
function tenure.give_up(group, reason)
  if group.singleton:held() and group.phase ~= "stopping" then
    group.singleton:fail(reason)
  end
  mk.task.event():wait() -- until the task is canceled
end

--- Takes the results of a step. Returns the first if the step has succeeded, and otherwise gives
--- up.
function tenure.check_step(group, result, reason)
  if not result then
    tenure.give_up(group, reason)
  end
  return result
end

return tenure
