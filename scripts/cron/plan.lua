-- Scheduling policy. These functions do not read clocks or keys and have no side effects.
local mk = require "moonkeeper"
local spans = require "cron.spans"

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
    if count % 1000 == 0 then
      mk.task.checkpoint()
    end
    at = schedule:next(at)
  end
  local omitted = math.max(0, count - limit)
  return {
    slots = table.move(slots, omitted + 1, count, 1, {}),
    omitted = omitted,
    after_ms = slots[omitted] or after_ms,
  }
end

function plan.format_slot(ms)
  return os.date("!%Y-%m-%dT%H:%M:%SZ", ms // 1000)
end

-- Returns true if a pause, which may be nil, had not ended by this time.
function plan.is_paused(pause, ms)
  return pause ~= nil and ms <= (pause.until_ms or ms)
end

-- Returns the action for a late slot. With run_once, only the latest missed slot runs.
local function choose_late_action(options, is_last)
  if options.missed == "run_all" or options.missed == "run_once" and is_last then
    return "queue"
  end
  return "miss"
end

-- Returns an mk.QueueSlot for each slot from plan.due() that has not been processed, oldest first. There is
-- no other slot between its additional field after_ms and slot_ms. `now` is { ms, pause, processed }.
function plan.decide(options, due, now)
  local decided, action = {}, nil
  for i, slot_ms in ipairs(due.slots) do
    if not spans.has(now.processed, slot_ms) then
      local slot = {
        slot = plan.format_slot(slot_ms),
        slot_ms = slot_ms,
        after_ms = due.slots[i - 1] or due.after_ms,
      }
      if plan.is_paused(now.pause, slot_ms) then
        action, slot.reason = "skip", "the job was paused by " .. now.pause.user
      elseif now.ms - slot_ms > options.window_ms then
        action = choose_late_action(options, i == #due.slots)
      elseif action ~= "queue" then -- Once a late slot is queued, later slots queue behind it.
        action = "start"
        if options.missed == "skip" then
          slot.expires_ms = slot_ms + options.window_ms
        end
      end
      slot.action = action
      decided[#decided + 1] = slot
    end
  end
  return decided
end

return plan
