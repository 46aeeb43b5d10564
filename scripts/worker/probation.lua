-- Repeated leader failures may be caused by any worker that was starting at the time. Suspect
-- workers are therefore started one at a time, so that only the faulty one is suspended.
local mk = require "moonkeeper"

local SUSPECT_LOSSES = 2
local WAIT_MAX_MS = 60000 -- keeps a failing worker from blocking the others indefinitely

local probation = { trying = {}, waiting = {}, changed = mk.task.event() }

-- Returns true if this worker can start now. Workers with fewer node failures start first.
local function is_next(name, losses)
  if next(probation.trying) then return false end
  for other, other_losses in pairs(probation.waiting) do
    if other_losses < losses or other_losses == losses and other < name then return false end
  end
  return true
end

-- Waits until the worker can start. The worker remains on probation until probation.finish(name) is called.
function probation.begin(name, losses)
  mk.task.defer(function() probation.finish(name) end)
  if losses >= SUSPECT_LOSSES then
    probation.waiting[name] = losses
    probation.changed:wait_until(function() return is_next(name, losses) end, WAIT_MAX_MS)
    probation.waiting[name] = nil
  end
  probation.trying[name] = true
end

function probation.finish(name)
  probation.trying[name], probation.waiting[name] = nil, nil
  probation.changed:set()
end

return probation
