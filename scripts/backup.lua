-- backup: scheduled backups of the cluster state. See scripts/README.md for settings and
-- guarantees.
--
-- The leader runs `moonkeeper backup`, which verifies the file before renaming it into place, and
-- then the optional upload command. The time of the last backup is stored in kv so that a new
-- leader can catch up on a missed backup.
local mk = require "moonkeeper"

local POLL_MS = 60000 -- polling interval, to detect wall clock changes
local RETRY_MS, RETRY_MAX_MS = 60000, 3600000 -- bounds of the exponential backoff

local function check_schedule(spec)
  local _, err = mk.cron.parse(spec)
  return err and err.message
end

local function check_zone(tz)
  local _, err = mk.cron.parse("@daily", { tz = tz })
  return err and err.message
end

local settings = mk.config.declare {
  directory = { type = "string", required = true, min = 1 },
  schedule = { type = "string", default = "@daily", check = check_schedule },
  tz = { type = "string", default = "UTC", check = check_zone },
  keep = { type = "integer", min = 1, default = 7 },
  argv = { type = "table", min = 1, items = { type = "string" } },
  timeout_ms = { type = "integer", min = 1000, default = 3600000 },
  prefix = { type = "string", min = 1, default = "backup" },
}

local KEY = settings.prefix .. "/last"
local schedule = mk.cron.parse(settings.schedule, { tz = settings.tz })
local completed = mk.metrics.counter("backup_completed_total", nil,
  { help = "Number of successful backups." })
local failed = mk.metrics.counter("backup_failed_total", nil, { help = "Number of failed backups." })
local last_seconds = mk.metrics.gauge("backup_last_success_timestamp_seconds", nil,
  { help = "Unix time of the last successful backup." })

-- Runs a command and returns its stdout, or nil and an error message.
local function run(argv, label)
  local result, err = mk.exec.run(argv, { timeout_ms = settings.timeout_ms })
  if not result then return nil, ("%s: %s"):format(label, err) end
  if result.timed_out then return nil, label .. " timed out" end
  if result.code ~= 0 then
    local stderr = result.stderr:gsub("%s+$", "")
    return nil, ("%s failed (%s): %s"):format(label, result.code or result.signal, stderr)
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
      argv[#argv + 1] = arg:gsub("{name}", function() return file:match "[^/]*$" end)
    end
    local uploaded
    uploaded, reason = run(argv, settings.argv[1])
    if not uploaded then return nil, reason end
  end
  return file
end

-- Loads the last backup record. Restarts the schedule from now if there is no record or if its
-- timestamp is in the future.
local function load_last(lead, now_ms)
  local last, err = mk.kv.get(KEY)
  if last == nil and err then error(err) end
  last = last or {}
  if not last.at_ms or last.at_ms > now_ms + POLL_MS then
    last.at_ms = now_ms
    assert(mk.kv.set(KEY, last, { fence = lead.token, reserve = true }))
  end
  return last
end

-- Leader work can be killed without cleanup, so the problem is cleared here.
mk.on("role_change", function(ev)
  if ev.to ~= "leader" then mk.health.clear "backup" end
end, { name = "backup" })

mk.while_leader("backup", function(lead)
  if settings.prefix ~= "backup" then assert(mk.kv.protect(settings.prefix .. "/")) end
  local retry_ms = RETRY_MS
  while true do
    local now_ms = mk.time.wall_ms()
    local last = load_last(lead, now_ms)
    local due_ms = schedule:next(last.at_ms) or math.huge
    if last.file then last_seconds:set(last.at_ms // 1000) end
    if now_ms < due_ms then
      mk.task.sleep(math.min(due_ms - now_ms, POLL_MS))
    else
      local file, reason = create_backup()
      if file then
        assert(mk.kv.set(KEY, { at_ms = now_ms, file = file, node = mk.info().id },
          { fence = lead.token, reserve = true }))
        completed:add()
        mk.health.clear "backup"
        mk.log.info("backup: completed", { file = file })
        retry_ms = RETRY_MS
      else
        failed:add()
        local since = os.date("!%Y-%m-%dT%H:%M:%SZ", last.at_ms // 1000)
        mk.health.report("backup", { cause = ("no backup since %s: %s"):format(since, reason),
          remedy = "Check that the backup directory is writable and has free space" })
        mk.log.error("backup: failed", { reason = reason, retry_in_ms = retry_ms })
        mk.task.sleep(retry_ms)
        retry_ms = math.min(2 * retry_ms, RETRY_MAX_MS)
      end
    end
  end
end)
