-- backup: scheduled backups of the cluster state. See scripts/backup.md for settings and
-- guarantees.
--
-- The leader runs `moonkeeper backup`, which verifies the file before renaming it into place, and then runs
-- the optional upload command. The time of the last backup is stored in kv so that a new leader can make up
-- for a missed backup. backup.monitor uses this record to report health problems and metrics.
local mk = require "moonkeeper"
local monitor = require "backup.monitor"

local POLL_MS = 60000 -- polling interval, to detect wall clock changes
local RETRY_MS, RETRY_MAX_MS = 60000, 3600000 -- bounds of the exponential backoff
local OUTPUT_BYTES = 512

local settings = mk.config.declare({
  directory = { type = "string", required = true, min = 1 },
  schedule = { type = "string", default = "@daily", format = "schedule" },
  tz = { type = "string", default = "UTC", format = "time_zone" },
  keep = { type = "integer", min = 1, default = 7 },
  argv = { type = "table", min = 1, items = { type = "string" } },
  timeout_ms = { type = "integer", min = 1000, default = 3600000 },
  prefix = { type = "string", min = 1, default = "backup" },
}, { local_settings = { "argv", "keep", "timeout_ms" } })

local KEY = settings.prefix .. "/last"
local schedule = mk.cron.parse(settings.schedule, { tz = settings.tz })

-- Runs a command and returns its stdout, or nil and an error message.
local function run(argv, label)
  local result, err = mk.exec.run(argv,
    { timeout_ms = settings.timeout_ms, tail_bytes = OUTPUT_BYTES, net_admin = false })
  if not result then return nil, ("%s: %s"):format(label, mk.unstable.config.redact(label, err)) end
  if result.timed_out then return nil, label .. " timed out" end
  if result.code ~= 0 then
    local output = (result.tail or ""):gsub("%s+$", "")
    local message = ("%s failed (%s)"):format(label, result.code or result.signal)
    if output ~= "" then message = message .. ": " .. mk.unstable.config.redact(label, output) end
    return nil, message
  end
  return result.stdout
end

-- Creates and uploads a backup. Returns the file path, or nil and an error message.
local function create_backup()
  local file, reason = run({ "sh", "-c", 'exec "$MOONKEEPER_PROGRAM" backup -o simple --keep "$1" "$0"',
    settings.directory, tostring(settings.keep) }, "moonkeeper backup")
  if not file then return nil, reason end
  file = file:gsub("%s+$", "")
  if settings.argv then
    local argv = { "sh", "-c", 'exec "$@" < "$0"', file }
    for _, arg in ipairs(settings.argv) do
      argv[#argv + 1] = arg:gsub("%$?{name}", { ["{name}"] = file:match "[^/]*$" })
    end
    local uploaded
    uploaded, reason = run(argv, mk.unstable.config.conceal(settings.argv[1]))
    if not uploaded then return nil, reason end
  end
  return file
end

-- Loads the last backup record. Restarts the schedule from now if there is no record or if its
-- timestamp is in the future.
local function load_last(lead, now_ms)
  local last, err = mk.kv.get(KEY)
  if err then error(err) end
  last = last or {}
  if not last.at_ms or last.at_ms > now_ms + POLL_MS then
    last.at_ms = now_ms
    assert(mk.kv.set(KEY, last, { fence = lead, reserve = true }))
  end
  return last
end

-- Tries to take a backup and stores the outcome in the replicated record. Returns the results of
-- create_backup.
local function attempt(lead, last, now_ms)
  local started_ms = mk.time.now_ms()
  local file, reason = create_backup()
  last.duration_ms, last.err = mk.time.now_ms() - started_ms, reason
  if file then
    last.at_ms, last.file, last.node, last.completed = now_ms, file, mk.info().id, (last.completed or 0) + 1
  else
    last.failed = (last.failed or 0) + 1
  end
  assert(mk.kv.set(KEY, last, { fence = lead, reserve = true }))
  return file, reason
end

monitor.start(KEY, schedule)

mk.while_leader("backup", function(lead)
  if settings.prefix ~= "backup" then assert(mk.kv.protect(settings.prefix .. "/")) end
  local retry_ms = RETRY_MS
  while true do
    local now_ms = mk.time.wall_ms()
    local last = load_last(lead, now_ms)
    local due_ms = schedule:next(last.at_ms) or math.huge
    if now_ms < due_ms then
      mk.task.sleep(math.min(due_ms - now_ms, POLL_MS))
    else
      local file, reason = attempt(lead, last, now_ms)
      if file then
        mk.log.info("backup: completed", { file = file })
        retry_ms = RETRY_MS
      else
        mk.log.error("backup: failed", { reason = reason, retry_in_ms = retry_ms })
        mk.task.sleep(retry_ms)
        retry_ms = math.min(2 * retry_ms, RETRY_MAX_MS)
      end
    end
  end
end)
