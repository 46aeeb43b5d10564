-- backup: the state of the cluster in a file, at set times. Settings and promises are in scripts/README.md.
--
-- The leader runs `moonkeeper backup`, which verifies the file before it has its name, and then the program
-- that is to take it elsewhere. When the last one was made stands in kv, so that the next leader makes up for
-- one that was due while nobody led.
local mk = require "moonkeeper"

local LOOK_MS = 60000 -- clocks on the wall may be set: look at them this often
local AGAIN_MS, AGAIN_MAX_MS = 60000, 3600000 -- after a failure; doubled with each

local function is_schedule(spec)
  local _, err = mk.cron.parse(spec)
  return err and err.message
end

local function is_zone(tz)
  local _, err = mk.cron.parse("@daily", { tz = tz })
  return err and err.message
end

local settings = mk.config.declare {
  directory = { type = "string", required = true, min = 1 },
  schedule = { type = "string", default = "@daily", check = is_schedule },
  tz = { type = "string", default = "UTC", check = is_zone },
  keep = { type = "integer", min = 1, default = 7 },
  argv = { type = "table", min = 1, items = { type = "string" } },
  timeout_ms = { type = "integer", min = 1000, default = 3600000 },
  prefix = { type = "string", min = 1, default = "backup" },
}

local KEY = settings.prefix .. "/last"
local schedule = mk.cron.parse(settings.schedule, { tz = settings.tz })
local made = mk.metrics.counter("backup_made_total", nil, { help = "Backups that were made." })
local failed = mk.metrics.counter("backup_failed_total", nil, { help = "Backups that failed." })
local last_seconds = mk.metrics.gauge("backup_last_seconds", nil,
  { help = "When the leader's last backup was made, since 1970." })

-- What it has written to stdout; or nil, and why it failed.
local function run(argv, what)
  local result, err = mk.exec.run(argv, { timeout_ms = settings.timeout_ms })
  if not result then return nil, ("%s: %s"):format(what, err) end
  if result.timed_out then return nil, what .. " took too long" end
  if result.code ~= 0 then
    local said = result.stderr:gsub("%s+$", "")
    return nil, ("%s failed (%s): %s"):format(what, result.code or result.signal, said)
  end
  return result.stdout
end

-- Returns the path of the file; or nil, and why there is none, or it is only here.
local function make()
  local file, why = run({ "sh", "-c", 'exec "$MOONKEEPER_PROGRAM" backup -o simple --keep "$1" "$0"',
    settings.directory, tostring(settings.keep) }, "moonkeeper backup")
  if not file then return nil, why end
  file = file:gsub("%s+$", "")
  if settings.argv then
    local argv = { "sh", "-c", 'exec "$@" < "$0"', file }
    for _, word in ipairs(settings.argv) do
      argv[#argv + 1] = word:gsub("{name}", function() return file:match "[^/]*$" end)
    end
    local taken
    taken, why = run(argv, settings.argv[1])
    if not taken then return nil, why end
  end
  return file
end

-- What is known of the last. None is missed from the first look on, nor after a leader whose clock was ahead.
local function look_up(lead, now_ms)
  local last, err = mk.kv.get(KEY)
  if last == nil and err then error(err) end
  last = last or {}
  if not last.at_ms or last.at_ms > now_ms + LOOK_MS then
    last.at_ms = now_ms
    assert(mk.kv.set(KEY, last, { fence = lead.token, reserve = true }))
  end
  return last
end

-- Work that is killed with the leadership says nothing any more.
mk.on("role_change", function(ev)
  if ev.to ~= "leader" then mk.alert "backup" end
end, { name = "backup" })

mk.while_leader("backup", function(lead)
  if settings.prefix ~= "backup" then assert(mk.kv.protect(settings.prefix .. "/")) end
  local again_ms = AGAIN_MS
  while true do
    local now_ms = mk.time.wall_ms()
    local last = look_up(lead, now_ms)
    local due_ms = schedule:next(last.at_ms) or math.huge
    if last.file then last_seconds:set(last.at_ms // 1000) end
    if now_ms < due_ms then
      mk.task.sleep(math.min(due_ms - now_ms, LOOK_MS))
    else
      local file, why = make()
      if file then
        assert(mk.kv.set(KEY, { at_ms = now_ms, file = file, node = mk.info().id },
          { fence = lead.token, reserve = true }))
        made:add()
        mk.alert "backup"
        mk.log.info("backup: made", { file = file })
        again_ms = AGAIN_MS
      else
        failed:add()
        local since = os.date("!%Y-%m-%dT%H:%M:%SZ", last.at_ms // 1000)
        mk.alert("backup", ("no backup since %s: %s"):format(since, why))
        mk.log.error("backup: failed", { why = why, again_ms = again_ms })
        mk.task.sleep(again_ms)
        again_ms = math.min(2 * again_ms, AGAIN_MAX_MS)
      end
    end
  end
end)
