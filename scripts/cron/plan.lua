-- Scheduling policy. These functions do not read clocks or keys and have no side effects.
local mk = require "moonkeeper"

local CATCH_UP_MAX_MS = 366 * 24 * 3600 * 1000 -- maximum catch-up period

local plan = {}

-- Returns the slots in (after_ms, now_ms], oldest first.
function plan.due(schedule, after_ms, now_ms)
  local slots, at = {}, math.max(after_ms, now_ms - CATCH_UP_MAX_MS)
  while true do
    at = schedule:next(at)
    if not at or at > now_ms then return slots end
    slots[#slots + 1] = at
    if #slots % 1000 == 0 then mk.task.checkpoint() end
  end
end

-- Returns "queued" or "skipped" for an on-time slot, and whether to kill the current run.
function plan.on_time(options, is_running, queued)
  local overlap = options.overlap
  if not is_running and queued == 0 then return "queued" end
  local can_queue = overlap ~= "skip" and queued < options.history
  return can_queue and "queued" or "skipped", is_running and overlap == "kill"
end

-- Returns the state of a late slot. With run_once, only the latest missed slot runs.
local function late_state(options, is_last)
  local missed = options.missed
  return (missed == "run_all" or missed == "run_once" and is_last) and "queued" or "missed"
end

-- Decides the state of each due slot. `now` is { ms, considered_ms, is_running, queued = count,
-- is_known = function(slot_ms) }. Returns:
--   1. A list of { slot_ms, after_ms, state }, oldest first. There is no slot between after_ms and slot_ms.
--   2. The number of older slots omitted because of the history limit.
--   3. Whether to kill the current run.
function plan.decide(options, slots, now)
  local decided, omitted, must_kill = {}, math.max(0, #slots - options.history), false
  local state
  for i = omitted + 1, #slots do
    local slot_ms = slots[i]
    if not now.is_known(slot_ms) then
      if now.ms - slot_ms > options.window_ms then
        state = late_state(options, i == #slots)
      elseif state ~= "queued" then -- Once a slot is queued, later slots queue behind it.
        local kill
        state, kill = plan.on_time(options, now.is_running, now.queued)
        must_kill = must_kill or kill
      end
      local after_ms = slots[i - 1] or now.considered_ms
      decided[#decided + 1] = { slot_ms = slot_ms, after_ms = after_ms, state = state }
    end
  end
  return decided, omitted, must_kill
end

return plan
