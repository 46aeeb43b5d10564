-- Reports health problems and metrics for backups. Every node computes them from the replicated
-- record, so they are not affected by leader changes. That record, `last`, is described in
-- scripts/backup.lua.
local mk = require "moonkeeper"

local INTERVAL_MS = 30000
local PROBE_MS = 2000 -- time limit for asking the leader whether it runs this app
local OVERDUE_MS = 5000 -- time for which the leader may fail to confirm that before it is reported

local completed = mk.metrics.counter(
  "backup_completed_total",
  nil,
  { help = "Number of successful backups in the cluster." }
)
local failed = mk.metrics.counter(
  "backup_failed_total",
  nil,
  { help = "Number of failed backups in the cluster." }
)
local last_success = mk.metrics.gauge(
  "backup_last_success_timestamp_seconds",
  nil,
  { help = "Unix time of the last successful backup." }
)
local last_duration =
  mk.metrics.gauge("backup_last_duration_seconds", nil, { help = "Duration of the last attempt." })

local function export_metrics(last)
  completed:set(last.completed or 0)
  failed:set(last.failed or 0)
  last_success:set(last.file and last.at_ms // 1000 or 0)
  last_duration:set((last.duration_ms or 0) / 1000)
end

-- Returns the Unix time of the next backup. The first is due at once, which also tests the
-- settings.
local function due_ms(last, schedule)
  if not last.file then
    return 0
  end
  return schedule:next(last.at_ms or 0) or math.huge
end

-- Returns a problem if the last attempt has failed, or if a backup is due and the leader does not
-- confirm on `topic` that it runs this app.
local function find_problem(last, schedule, topic)
  if last.err then
    local since = os.date("!%Y-%m-%dT%H:%M:%SZ", last.at_ms // 1000)
    return {
      cause = ("no backup since %s: %s"):format(since, last.err),
      remedy = "Check the upload command and the leader's backup directory (permissions, free space)",
    }
  end
  local leader = mk.raft.status().leader_id
  local is_due = mk.time.wall_ms() >= due_ms(last, schedule)
  if is_due and leader and not mk.cluster.call(leader, topic, nil, PROBE_MS) then
    return {
      after_ms = OVERDUE_MS,
      cause = ("the leader %s is not taking backups"):format(leader),
      remedy = "Check that the leader runs this app, and see its log",
    }
  end
end

-- Monitors the record stored under `key`. The key name is also used as the topic for probing the
-- leader.
local function start(key, schedule)
  mk.cluster.handle(key, function()
    return mk.raft.is_leader()
  end)
  mk.health.monitor(function()
    local last, err = mk.kv.get(key)
    if err then
      return nil
    end
    export_metrics(last or {})
    return { backup = find_problem(last or {}, schedule, key) }
  end, { interval_ms = INTERVAL_MS, prefix = key })
end

return { start = start, due_ms = due_ms }
