-- Tells exclusive work that never gets anywhere from work that fails now and then.
--
-- A tenure is one execution of the work. A failed tenure is { worked_ms, stall_ms, timeouts_ms }:
-- its length, the time for which it was stalled (src/script/tasks/stalls.h), and the part of that
-- in timeouts. One shorter than LONG_MS is futile. A longer one has done its job, unless it has
-- mostly been waiting and has ended at the same point as the tenure before it, such as the first
-- call of a timer or the first timeout.
--
-- Work has stayed up once it has lasted for MIN_MS and, after a futile tenure, for required_ms(). A
-- singleton that fails twice on a node within RELAPSE_MS leaves that node, however long its tenures
-- were.
--
-- For example, after a failure at 3 s, the next tenure must last for 6 s. If two tenures in a row
-- wait for a timer and fail at 60 s, the next must last for 65 s. A tenure that was busy for 60 s
-- is not futile.
local stability = { MIN_MS = 2000, LONG_MS = 10000, RELAPSE_MS = 600000 }

local TOLERANCE_MS = 5000 -- Tenures whose lengths differ by less have ended at the same point.
-- A tenure that is longer than this may pause on purpose, so only its timeouts count as waiting.
local PAUSING_MAX_MS = 300000

--- Returns how long the next tenure must last to count as a recovery, or nil if this one was not
--- futile.
---@param previous_ms integer? Length of the previous failed tenure on any node.
function stability.required_ms(tenure, previous_ms)
  if tenure.worked_ms < stability.LONG_MS then
    return 2 * tenure.worked_ms
  end
  local counts_all_stalls = tenure.worked_ms <= PAUSING_MAX_MS + TOLERANCE_MS
  local waited_ms = counts_all_stalls and tenure.stall_ms or tenure.timeouts_ms
  local is_repetition = previous_ms and math.abs(tenure.worked_ms - previous_ms) < TOLERANCE_MS
  local has_mostly_waited = 2 * waited_ms > tenure.worked_ms
  if is_repetition and has_mostly_waited then
    return tenure.worked_ms + TOLERANCE_MS
  end
end

return stability
