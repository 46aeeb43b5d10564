-- This node's view of the control records that the `moonkeeper cron` commands write. NAME is PREFIX/JOB.
--
--   mk.control/cron/NAME          { state = "paused" or nil, user }
--   mk.control/cron-cancel/NAME   { slot, user }
local mk = require "moonkeeper"

local controls = {}

local views = { cron = {}, ["cron-cancel"] = {} } -- { record, version } by kind and job name
local synced = { cron = mk.task.event(), ["cron-cancel"] = mk.task.event() }

-- Calls on_change(job) whenever a record of a job changes.
function controls.start(prefix, on_change)
  for kind, view in pairs(views) do
    mk.job.watch_controls(kind .. "/" .. prefix, function(job, record, version)
      if not job then return synced[kind]:set() end
      if not job:find "^[^/]+$" then return end -- The record belongs to a deployment with a longer prefix.
      view[job] = version and { record = record or {}, version = version }
      on_change(job)
    end)
  end
end

-- Waits until the existing records are known.
function controls.wait_synced()
  for _, event in pairs(synced) do event:wait() end
end

-- Returns the user who has paused a job, or nil.
function controls.paused_by(job)
  local entry = views.cron[job]
  if entry and entry.record.state == "paused" then return tostring(entry.record.user) end
end

-- Returns the version of a job's last pause or resume command and its user, or 0.
function controls.last_pause_command(job)
  local entry = views.cron[job]
  if not entry then return 0 end
  return entry.version, tostring(entry.record.user)
end

-- Returns the slot of the run that was last canceled and the user who did so, or nil.
function controls.cancellation(job)
  local entry = views["cron-cancel"][job]
  if entry then return entry.record.slot, tostring(entry.record.user) end
end

return controls
