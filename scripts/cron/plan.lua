-- Scheduling policy. These functions do not read clocks or keys and have no side effects.
local mk = require "moonkeeper"

local CATCH_UP_MAX_MS = 366 * 24 * 3600 * 1000 -- maximum catch-up period

local plan = {}

-- Finds the slots in (after_ms, now_ms]. Returns { slots, omitted, after_ms }: the latest `limit` slots,
-- oldest first, the number of earlier ones, and the time after which those in `slots` are the only ones.
function plan.due(schedule, after_ms, now_ms, limit)
  local slots, count = {}, 0
  local at = schedule:next(math.max(after_ms, now_ms - CATCH_UP_MAX_MS))
  while at and at <= now_ms do
    count = count + 1
    slots[count], slots[count - limit - 1] = at, nil
    if count % 1000 == 0 then mk.task.checkpoint() end
    at = schedule:next(at)
  end
  local omitted = math.max(0, count - limit)
  return { slots = table.move(slots, omitted + 1, count, 1, {}), omitted = omitted,
    after_ms = slots[omitted] or after_ms }
end

-- Returns "queued" or "skipped" for an on-time slot, and whether to kill the current run. `now` is
-- { is_running, queued = count, queued_max = count }.
function plan.on_time(options, now)
  if not now.is_running and now.queued == 0 then return "queued" end
  local can_queue = options.overlap ~= "skip" and now.queued < now.queued_max
  return can_queue and "queued" or "skipped", now.is_running and options.overlap == "kill"
end

-- Returns the state of a late slot. With run_once, only the latest missed slot runs.
local function late_state(options, is_last)
  local missed = options.missed
  return (missed == "run_all" or missed == "run_once" and is_last) and "queued" or "missed"
end

-- Decides the state of each slot from plan.due(). `now` also has the fields `ms`, `is_paused` and
-- `is_known = function(slot_ms)`. Returns:
--   1. A list of { slot_ms, after_ms, state }, oldest first. There is no slot between after_ms and slot_ms.
--   2. Whether to kill the current run.
function plan.decide(options, due, now)
  local slots = due.slots
  local decided, must_kill, state = {}, false, nil
  for i, slot_ms in ipairs(slots) do
    if not now.is_known(slot_ms) then
      if now.is_paused then
        state = "skipped"
      elseif now.ms - slot_ms > options.window_ms then
        state = late_state(options, i == #slots)
      elseif state ~= "queued" then -- Once a slot is queued, later slots queue behind it.
        local kill
        state, kill = plan.on_time(options, now)
        must_kill = must_kill or kill
      end
      decided[#decided + 1] = { slot_ms = slot_ms, after_ms = slots[i - 1] or due.after_ms, state = state }
    end
  end
  return decided, must_kill
end

return plan
