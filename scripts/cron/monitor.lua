-- The health problems, metrics and events of cron jobs. Every node derives the first two from the replicated
-- records, so they remain available after a leader change and when the leader is not running this script.
local mk = require "moonkeeper"
local plan = require "cron.plan"

local UNSCHEDULED_MS = 5000
local GRACE_MIN_MS, GRACE_MAX_MS = 60000, 3600000 -- bounds of the time that the next slot has to succeed

local OUTCOMES =
  { "ok", "failed", "timeout", "killed", "canceled", "interrupted", "skipped", "missed" }
local IS_ERROR = { failed = true, timeout = true, interrupted = true }
local DROP_REASONS = {
  skipped = "an earlier run had not finished",
  missed = "no node could start it in time",
}
local HELP = {
  cron_runs_total = "Number of finished runs in the cluster, by outcome.",
  cron_failed_attempts_total = "Number of failed attempts in the cluster, including retried ones.",
  cron_last_success_timestamp_seconds = "Unix time at which the last successful run ended, or 0.",
  cron_last_duration_seconds = "Duration of the last attempt.",
  cron_running = "Whether the job is running.",
  cron_paused = "1 while the job is paused.",
}

local monitor = {}

local function describe_exit(run)
  return run.error or mk.unstable.job.describe_exit(run) or "ended without an exit status"
end

-- ---- events and metrics --------------------------------------------------------------------------

function monitor.on_result(run)
  local job, outcome = run.kind, run.outcome
  local function record(event, severity, format, ...)
    mk.history.record(event, format:format(...), { subject = job, severity = severity })
  end
  local level = (outcome == "ok" or outcome == "canceled") and "info" or "warn"
  mk.log[level]("cron: " .. outcome, {
    job = job,
    slot = run.slot,
    attempt = run.attempt,
    code = run.code,
    signal = run.signal,
    err = run.error,
  })
  if outcome == "canceled" then
    record("run_canceled", "info", "the run %s of job %s was %s", run.slot, job, run.error)
  elseif outcome == "repeated" then
    record(
      "run_repeated",
      "warning",
      "job %s repeated its run of %s, which had succeeded on a node that reported too late",
      job,
      run.slot
    )
  elseif DROP_REASONS[outcome] then
    record(
      "run_skipped",
      "warning",
      "job %s %s its run of %s: %s",
      job,
      outcome,
      run.slot,
      DROP_REASONS[outcome]
    )
  elseif outcome ~= "ok" then
    local severity = IS_ERROR[outcome] and "error" or "warning"
    if outcome == "interrupted" and run.state ~= "failed" then
      severity = "warning" -- The run will be repeated, and the job is not at fault.
    end
    record(
      "run_failed",
      severity,
      "job %s did not succeed on %s: %s",
      job,
      run.node,
      describe_exit(run)
    )
  end
end

-- Series outlive a restart of the app, so they must be opened before they can be removed.
local function export(name, record, is_obsolete)
  local function set(metric, value, outcome)
    local open = metric:find "_total$" and mk.metrics.counter or mk.metrics.gauge
    local series = open(metric, { name = name, outcome = outcome }, { help = HELP[metric] })
    if is_obsolete or not value then
      series:remove()
    else
      series:set(value)
    end
  end
  set("cron_last_success_timestamp_seconds", (record.succeeded_ms or 0) // 1000)
  set("cron_last_duration_seconds", (record.duration_ms or 0) / 1000)
  set("cron_failed_attempts_total", record.failed_attempts or 0)
  set("cron_running", record.running)
  set("cron_paused", record.pause and 1)
  for _, outcome in ipairs(OUTCOMES) do
    local count = record.counts[outcome] or 0
    if outcome == "interrupted" then
      count = count + (record.retracted or 0)
    end
    -- Rare outcomes are exported only after they first occur, because the number of time series is limited.
    if count > 0 or outcome == "ok" or outcome == "failed" then
      set("cron_runs_total", count, outcome)
    end
  end
end

-- ---- problems of one job -------------------------------------------------------------------------

local function command(kind, action)
  local text = ("moonkeeper cron %s %s"):format(action, kind.name)
  return kind.queue == "cron" and text or text .. " --prefix " .. kind.queue
end

-- Returns the time by which the job must succeed again. It is due from its first slot after its last success,
-- its deployment and its last pause. A clock that was behind at the deployment does not make it due earlier.
local function find_deadline(record, job)
  local cursor, schedule = record.cursor or {}, mk.cron.parse(job.schedule, { tz = job.tz })
  if cursor.schedule ~= job.schedule or cursor.tz ~= job.tz then
    return math.huge
  end
  local succeeded_ms = record.succeeded_ms or 0 -- A clock that was ahead must not excuse later runs.
  if succeeded_ms > mk.time.wall_ms() + GRACE_MAX_MS and record.last.outcome ~= "ok" then
    succeeded_ms = 0
  end
  local due_ms = schedule:next(
    math.max(
      succeeded_ms,
      (cursor.deployed or {}).wall_ms or 0,
      (record.ended_pause or {}).until_ms or 0,
      (cursor.processed[1] or {}).from_ms or cursor.considered_ms
    )
  )
  if due_ms and job.overdue_ms then
    return due_ms + job.overdue_ms
  end
  local next_ms = due_ms and schedule:next(due_ms)
  return next_ms and next_ms + math.min(math.max(next_ms - due_ms, GRACE_MIN_MS), GRACE_MAX_MS)
    or math.huge
end

-- Returns what keeps a job from succeeding, if anything is known.
local function describe_obstacle(kind)
  local record, current, failure = kind.record, kind.record.current, kind.record.failure
  -- A slot that was skipped for any other cause than an overlap has a reason.
  local has_skipped = record.last and record.last.outcome == "skipped" and not record.last.reason
  if
    current
    and (has_skipped or record.queued > (current.node and not current.is_stopping and 0 or 1))
  then
    return "is behind schedule because its "
      .. (
        current.node and ("run %s is still in progress on %s"):format(current.slot, current.node)
        or "next run is waiting for a retry or a free slot"
      )
  end
  return failure
    and ("did not succeed on %s (%s): %s"):format(
      failure.node,
      failure.outcome,
      describe_exit(failure)
    )
end

-- Returns true if a run has failed for good since the last success. The retries of the next run do not
-- change that.
local function has_failed_run(record)
  local failure = record.failure
  if not failure or not IS_ERROR[failure.outcome] then
    return false
  end
  if not failure.is_retrying then
    return true
  end
  return record.last_failed ~= nil and record.last_failed.successes == record.counts.ok
end

-- Unless the job has its own limit, a run that has failed for good need not wait for the deadline.
local function describe_health(kind, job)
  local obstacle = describe_obstacle(kind)
  local is_overdue = kind.is_late
    or kind.is_overdue(find_deadline(kind.record, job) - mk.time.wall_ms())
  local has_failed = has_failed_run(kind.record) and not job.overdue_ms
  local remedy = (
    "To try again, use %s. "
    .. "If a deployment caused the failure, run moonkeeper apps rollback %s"
  ):format(command(kind, "run"), mk.info().app)
  if kind.record.running > 0 then
    remedy = ("If the run hangs, use %s, and set timeout_ms"):format(command(kind, "cancel"))
  end
  return (obstacle or is_overdue)
      and {
        severity = (is_overdue or has_failed) and "error" or "warning",
        cause = ("job %s %s"):format(
          kind.name,
          obstacle or "is overdue: no run has succeeded since it was due"
        ),
        remedy = ("See %s. %s"):format(command(kind, "history"), remedy),
      }
    or nil
end

local function describe_failing_nodes(kind)
  return kind.failing[1]
    and {
      severity = "warning",
      cause = ("job %s keeps failing on %s and succeeds elsewhere"):format(
        kind.name,
        table.concat(kind.failing, ", ")
      ),
      remedy = "Repair the host. It gets only occasional runs until one succeeds, or until "
        .. command(kind, "resume"),
    }
end

-- An absence of the job's nodes is an error only once it holds up a run.
local function describe_placement(kind, job)
  local cause = "no member matches its nodes and labels"
    .. (job.user and " and allows " .. job.user or "")
  for _, member in ipairs(kind.members) do
    if member.online and mk.unstable.job.is_eligible(job, member.id) then
      cause = kind.stranded and "none of its nodes accepts the run"
      break
    end
    if mk.unstable.job.allows(job, member.id) then
      cause = "its nodes are offline or draining"
    end
  end
  return cause
    and {
      after_ms = job.overdue_ms or UNSCHEDULED_MS,
      severity = kind.record.queued > 0 and "error" or "warning",
      cause = ("job %s has no eligible node: %s"):format(job.name, cause),
      remedy = "Start, undrain or label a node that runs this app with the same jobs, or pause the job",
    }
end

-- The cursor shows whether the leader decides the job's slots.
local function describe_scheduling(kind, job)
  local cursor, now_ms = kind.record.cursor or {}, mk.time.wall_ms()
  local remedy = "Check that the leader runs this application with the same jobs, and see its log"
  if cursor.deployed and cursor.deployed.wall_ms > now_ms + GRACE_MIN_MS then
    remedy = (
      "The clock shows a time before the deployment at %s. Correct the clock or, if it was wrong "
      .. "then, pause and resume the job"
    ):format(plan.format_slot(cursor.deployed.wall_ms))
  elseif cursor.schedule == job.schedule and not kind.record.is_removed then
    if not kind.is_overdue((cursor.next_ms or math.huge) + UNSCHEDULED_MS - now_ms) then
      return nil
    end
  end
  return {
    after_ms = UNSCHEDULED_MS,
    remedy = remedy,
    cause = ("job %s is not being scheduled by the leader"):format(kind.name),
  }
end

-- Updates the metrics of a job and returns its problems. `job` is nil if this node has no such job.
function monitor.examine(kind, job)
  local name, record = kind.name, kind.record
  export(name, record, not job and record.running == 0)
  if not job or record.pause then
    return nil
  end
  return {
    [name] = describe_health(kind, job),
    [name .. "/placement"] = describe_placement(kind, job),
    [name .. "/scheduler"] = describe_scheduling(kind, job),
    [name .. "/nodes"] = describe_failing_nodes(kind),
  }
end

return monitor
