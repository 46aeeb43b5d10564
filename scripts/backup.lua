-- backup: scheduled backups of the cluster state. See scripts/backup.md for settings and
-- guarantees.
--
-- The leader runs `moonkeeper backup`, which verifies the file before renaming it into place, and
-- then runs the optional upload command. The time of the last backup is stored in kv so that a new
-- leader can make up for a missed backup. backup.monitor uses this record to report health problems
-- and metrics.
local mk = require "moonkeeper"
local monitor = require "backup.monitor"

local POLL_MS = 60000 -- polling interval, to detect wall clock changes
local CLOCK_POLL_MS = 1000 -- polling interval while the wall clock is wrong
local PROBE_MS = 1000 -- interval for checking the directory during a backup
-- A recorded time that is further ahead of the clock counts as being in the future.
local AHEAD_MS = 60000
local RETRY_MS = 60000 -- first delay of the exponential backoff
local RETRY_MAX_MS = 3600000
local OUTPUT_BYTES = 512 -- output of a failed command that is reported

---@class backup.Record The value of PREFIX/last, which is called `last` below.
---@field at_ms integer Start of the last successful attempt, or the time at which the schedule was started.
---@field file string? Path of the last successful backup.
---@field node string? Node that completed it.
---@field duration_ms integer? Duration of the last attempt.
---@field err string? Why that attempt failed.
---@field completed integer? Number of successful attempts.
---@field failed integer? Number of failed attempts.
---@field pending { at_ms: integer, files: table<string, string> }? The backup that has yet to succeed: the
--- time of its first attempt, and the files that its attempts have written, by node.

local settings = mk.config.declare({
  directory = { type = "string", required = true, min = 1 },
  schedule = { type = "string", default = "@daily", format = "schedule" },
  tz = { type = "string", default = "UTC", format = "time_zone" },
  keep = { type = "integer", min = 1, default = 7 },
  argv = { type = "table", min = 1, items = { type = "string" } },
  -- Taken from the schema rule for `user` that the bundled scripts share.
  user = mk.unstable.job.fields({}, { "user" }).user,
  timeout_ms = { type = "integer", min = 1000, default = 3600000 },
  prefix = { type = "string", min = 1, default = "backup" },
}, { local_settings = { "argv", "keep", "timeout_ms" } })
if settings.user and not settings.argv then
  mk.unstable.config.reject("user requires argv")
end
mk.unstable.job.use_account(settings.user)
mk.unstable.job.declare_program("the upload", settings)
mk.unstable.job.claim(function()
  return {
    {
      title = ('the prefix "%s" for backups'):format(settings.prefix),
      remedy = ('Give this app a different prefix, as in prefix = "backup-%s"'):format(
        mk.info().app
      ),
    },
    {
      title = ("the directory %s for backups"):format((settings.directory:gsub("(.)/+$", "%1"))),
      remedy = "Change the setting directory, because each app would delete backups of the other",
      can_share = true,
    },
  }
end)

local KEY = settings.prefix .. "/last"
local schedule = mk.cron.parse(settings.schedule, { tz = settings.tz })

-- Returns the stdout of the command, or nil and an error message. `user` and `stdin_file` are
-- optional.
local function run(label, argv, user, stdin_file)
  local result, err = mk.exec.run(argv, {
    user = user,
    stdin_file = stdin_file,
    timeout_ms = settings.timeout_ms,
    tail_bytes = OUTPUT_BYTES,
    net_admin = false,
  })
  if not result then
    return nil, ("%s: %s"):format(label, mk.unstable.config.redact(label, err))
  end
  if result.code == 0 and not result.timed_out then
    return result.stdout
  end
  local failure = ("%s failed (%s)"):format(label, result.code or result.signal)
  if result.timed_out then
    failure = label .. " timed out"
  end
  local output = result.tail or ""
  mk.unstable.private_output.log(label, output)
  return nil, mk.unstable.private_output.describe(failure, output)
end

-- Lists the backup directory in order to expose a hung mount, and returns true unless that blocks.
-- The backup command would merely wait for timeout_ms, by default an hour, whereas `status` reports
-- a file call of an app that blocks.
local function probe_directory()
  -- mk.fs rejects a path with an empty, "." or ".." component.
  local path = settings.directory:gsub("/+", "/"):gsub("(.)/$", "%1")
  local is_absolute = path:find "^/"
  local has_dot_component = (path .. "/"):find "/%.%.?/"
  if is_absolute and not has_dot_component then
    mk.fs.list(path)
  end
  return true
end

-- Runs `moonkeeper backup` with these arguments. Returns the file path, or nil and an error
-- message.
local function run_backup(...)
  local argv = { "sh", "-c", 'exec "$MOONKEEPER_PROGRAM" backup -o simple "$@"', "sh", ... }
  -- A process that waits for a hung mount can be unkillable, and would then delay a leadership
  -- transfer.
  if not mk.task.with_timeout(settings.timeout_ms, probe_directory) then
    return nil, "the directory does not respond"
  end
  local probe = mk.timer.every(PROBE_MS, probe_directory)
  local file, reason = run("moonkeeper backup", argv)
  probe:cancel()
  if not file then
    return nil, reason
  end
  return (file:gsub("%s+$", ""))
end

local function save(lead, last)
  assert(mk.kv.set(KEY, last, { fence = lead, reserve = true }))
end

-- Returns true if an attempt has already been made for the current scheduled time. An attempt whose
-- time is in the future does not count.
local function is_retry(pending, now_ms)
  if not pending or pending.at_ms > now_ms + AHEAD_MS then
    return false
  end
  return now_ms < (schedule:next(pending.at_ms) or math.huge)
end

-- Returns the path of the backup for the current scheduled time, or nil and an error message.
--
-- Only the first attempt applies `keep`, and a retry reuses the file if this host can read it.
-- Retries would otherwise displace the older backups. Updates last.pending and saves the record.
local function obtain_file(lead, last, now_ms)
  local file, reason
  if is_retry(last.pending, now_ms) then
    for _, earlier in pairs(last.pending.files) do
      if run_backup("--verify", earlier) then
        return earlier
      end
    end
    file, reason = run_backup(settings.directory)
  else
    last.pending = { at_ms = now_ms, files = {} }
    save(lead, last) -- The next leader must know about an attempt that is interrupted.
    file, reason = run_backup("--keep", tostring(settings.keep), settings.directory)
  end
  if not file then
    return nil, reason
  end
  last.pending.files[mk.info().id] = file
  save(lead, last)
  return file
end

-- Runs the upload command. Returns the file path, or nil and an error message.
local function upload(file)
  local argv = {}
  for _, arg in ipairs(settings.argv) do
    -- The pattern also matches the shell's ${name}, which is not in the table and thus stays as it
    -- is.
    argv[#argv + 1] = arg:gsub("%$?{name}", { ["{name}"] = file:match "[^/]*$" })
  end
  local label = mk.unstable.config.conceal(settings.argv[1])
  -- The file itself becomes stdin. A pipe would end if the node crashed, and the command would take
  -- a part of the file for the whole.
  local uploaded, reason = run(label, argv, settings.user, file)
  if not uploaded then
    return nil, reason
  end
  return file
end

-- Loads the last backup record. Restarts the schedule from now if there is no record or if its
-- timestamp is in the future.
local function load_last(lead, now_ms)
  local last, err = mk.kv.get(KEY)
  if err then
    error(err)
  end
  last = last or {}
  if not last.at_ms or last.at_ms > now_ms + AHEAD_MS then
    last.at_ms = now_ms
    save(lead, last)
  end
  return last
end

-- Tries to take a backup and stores the outcome in the replicated record. Returns the file path, or
-- nil and an error message.
local function attempt_backup(lead, last, now_ms)
  local started_ms = mk.time.now_ms()
  local file, reason = obtain_file(lead, last, now_ms)
  if file and settings.argv then
    file, reason = upload(file)
  end
  last.duration_ms = mk.time.now_ms() - started_ms
  last.err = reason
  if file then
    last.at_ms = now_ms
    last.file = file
    last.node = mk.info().id
    last.completed = (last.completed or 0) + 1
    last.pending = nil
  else
    last.failed = (last.failed or 0) + 1
  end
  save(lead, last)
  return file, reason
end

-- Returns the wall-clock time as soon as the majority does not contradict it.
local function wait_for_correct_time()
  while true do
    local now_ms = mk.time.wall_ms()
    if not mk.unstable.cluster.is_time_wrong(now_ms) then
      return now_ms
    end
    mk.task.sleep(CLOCK_POLL_MS)
  end
end

monitor.start(KEY, schedule)

-- `kv export` and `kv import` skip these keys.
mk.unstable.health.publish("key_prefixes", { settings.prefix .. "/" })

mk.while_leader("backup", function(lead)
  -- Nodes protect the keys under the default prefix by themselves.
  if settings.prefix ~= "backup" then
    assert(mk.kv.protect(settings.prefix .. "/"))
  end
  local failures = 0
  while true do
    local now_ms = wait_for_correct_time()
    local last = load_last(lead, now_ms)
    local due_ms = monitor.due_ms(last, schedule)
    if now_ms < due_ms then
      mk.task.sleep(math.min(due_ms - now_ms, POLL_MS))
    else
      local file, reason = attempt_backup(lead, last, now_ms)
      if file then
        mk.log.info("backup: completed", { file = file })
        failures = 0
      else
        failures = failures + 1
        local retry_ms = mk.unstable.job.backoff_ms(RETRY_MS, RETRY_MAX_MS, failures)
        mk.log.error("backup: failed", { reason = reason, retry_in_ms = retry_ms })
        mk.task.sleep(retry_ms)
      end
    end
  end
end, { interruptible = true })
