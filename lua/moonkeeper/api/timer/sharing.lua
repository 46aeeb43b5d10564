-- Reports two pieces of work of one app version that run durable timers with the same name. Such
-- timers overwrite each other's record, so a restart can postpone the calls of either one.
--
-- A timer writes its record when it starts, and then watches it. Of two timers, the one that has
-- started first therefore sees a write of the other, which is its *rival*. A rival of another
-- version is no mistake, because a deployment can rename the work or move the timer.
--
-- A timer that replaces another under the same holder and version does not write until its next
-- call, so the report can pause until either timer has made a call.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local kv = require "moonkeeper.api.kv"
local lease = require "moonkeeper.api.lease"

local CHECK_MS = 1000
local AT_ONCE <const> = 0
local LOCAL = { read = "local" }

-- Returns a value of the key if it is a timer.State from other work, or else nil.
local function find_rival(record, state)
  if type(state) == "table" and state.work and state.work ~= record.work then
    return state
  end
  return nil
end

-- A timer revokes its lease when it ends.
local function has_ended(rival)
  local found, err = lease.get(rival.lease_id, LOCAL)
  return not found and not err
end

local function report(record, rival)
  local text = ("%s and %s share the durable timer %q; give each timer its own name"):format(
    record.work,
    rival.work,
    record.name
  )
  core.report_error("timer", text) -- This fails a trial, but not the work.
  core.health.set_failing(record.fn, "has an error: " .. text, AT_ONCE)
end

--- Watches a timer.Record from this log index on. Reports a rival for as long as it runs.
---@param earlier timer.State? The state before that index, if the timer has not replaced it.
return function(record, from_index, earlier)
  local watch <close> = kv.watch(record.key, { from_index = from_index })
  local rival, is_reported = find_rival(record, earlier), false
  while watch do
    local event, err = watch:next(rival and CHECK_MS)
    if not event and not (err and err.code == "timeout") then
      return -- The watch has failed, which must not stop the timer.
    end
    rival = find_rival(record, event and event.key == record.key and event.value) or rival
    if rival and has_ended(rival) then
      rival, is_reported = nil, false
      callback.clear()
    end
    -- The versions can become equal later, because new settings need not restart the work.
    if rival and not is_reported and rival.app_version == core.info().app_version then
      is_reported = true
      report(record, rival)
    end
  end
end
