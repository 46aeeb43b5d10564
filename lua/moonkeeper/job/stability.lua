-- Tells exclusive work that never gets anywhere from work that fails now and then.
--
-- A failed run is { worked_ms, stall_ms }: its length, and the longest time for which none of its tasks or
-- programs ran. A short run is futile. A long one has done its job, unless it has mostly been waiting and has
-- ended at the same point as the run before it, such as the first call of a timer or the first timeout.
--
-- Work has stayed up once it has lasted for MIN_MS, and for what required_ms() demands after a futile run.
-- A singleton that fails twice on a node within RELAPSE_MS leaves that node, however long its runs were.
local stability = { MIN_MS = 2000, LONG_MS = 10000, RELAPSE_MS = 600000 }

local TOLERANCE_MS = 5000
local FUTILE_MAX_MS = 300000 -- A longer run has worked, even if a periodic event such as a timeout ends it.

--- Returns the time that the next run must last to count as a recovery, or nil if this one was not futile.
---@param previous_ms integer? Length of the previous failed run on any node.
function stability.required_ms(run, previous_ms)
  if run.worked_ms < stability.LONG_MS then
    return 2 * run.worked_ms
  end
  if run.worked_ms > FUTILE_MAX_MS + TOLERANCE_MS then
    return nil
  end
  local is_repetition = previous_ms and math.abs(run.worked_ms - previous_ms) < TOLERANCE_MS
  if is_repetition and 2 * run.stall_ms > run.worked_ms then
    return run.worked_ms + TOLERANCE_MS
  end
end

return stability
