-- How runs appear to programs and operators: as tasks, unless the options of a queue replace these functions.
local core = require "moonkeeper.core"
local history = require "moonkeeper.history"
local json = require "moonkeeper.json"
local program = require "moonkeeper.job.program"

local NO_KIND = "(none)"
local STRANDED_MS, FAILING_MS = 5000, 30000 -- defaults of overdue_ms
local RECENT_MS = 3600000 -- time for which a failure or an eviction is reported despite later successes
local HELP = {
  tasks_runs_total = "Number of tasks that this node recorded as finished, by outcome.",
  tasks_failed_total = "Permanently failed tasks.",
  tasks_failed_attempts_total = "Number of failed attempts in the cluster, including retried ones.",
  tasks_last_duration_seconds = "Duration of the last attempt.",
  tasks_last_success_timestamp_seconds = "Unix time at which the last successful task ended.",
  tasks_queued = "Number of queued tasks in the cluster, including delayed ones.",
  tasks_running = "Number of running tasks in the cluster.",
  tasks_paused = "Whether the kind is paused.",
  tasks_retained_failures = "Number of failed tasks that have not been retried, purged or evicted.",
  tasks_oldest_queued_seconds = "Time for which the oldest task has waited for a slot; 0 during a pause.",
  tasks_evicted_total = "Number of failed tasks in the cluster that a retention limit has deleted.",
}

local reporting = {}

local function metric(name, labels)
  local open = name:find "_total$" and core.metrics.counter or core.metrics.gauge
  return open(name, labels, { help = HELP[name] })
end

-- Names a run, or a kind if there is no `id`.
function reporting.describe(run)
  if run.id then
    return "task " .. run.id
  end
  return run.kind == NO_KIND and "a queued task" or "a queued task of kind " .. run.kind
end

-- Returns the values for {name} in argv, and the environment.
function reporting.prepare(run, args)
  return { id = run.id }, {
    TASK_ID = run.id,
    TASK_ATTEMPT = tostring(run.attempt),
    TASK_ARGS = args ~= nil and json.encode(args) or nil,
  }
end

local counters = { done = {}, failed = {}, canceled = {} } -- by state and kind

-- Logs an outcome that this node has recorded.
function reporting.on_result(run)
  local by_kind = counters[run.state]
  if not by_kind or run.outcome == "repeated" then
    return
  end
  by_kind[run.kind] = by_kind[run.kind]
    or metric("tasks_runs_total", { kind = run.kind, outcome = run.state })
  by_kind[run.kind]:add()
  if run.state ~= "failed" then
    return
  end
  metric("tasks_failed_total"):add()
  local name = "task " .. run.id .. (run.kind == NO_KIND and "" or " of kind " .. run.kind)
  history.record("run_failed", name .. " failed", { subject = run.kind, severity = "error" })
  core.log(
    "error",
    "tasks: task failed",
    { id = run.id, attempt = run.attempt, err = run.error, code = run.code, signal = run.signal }
  )
end

local exporters = {} -- by kind: set of the queues that share its series without the label `queue`

-- Series outlive a restart of the app, so they must be opened before they can be removed.
local function export(kind)
  local record, labels = kind.record, { kind = kind.name }
  local is_obsolete = record.is_removed and record.queued + record.running + record.failed == 0
  local queues = exporters[kind.name] or {}
  queues[kind.queue] = not is_obsolete or nil
  exporters[kind.name] = next(queues) and queues
  local function set(name, value)
    if not is_obsolete then
      metric(name, labels):set(value)
    elseif labels.queue or not next(queues) then
      metric(name, labels):remove()
    end
  end
  for state, by_kind in pairs(next(queues) and {} or counters) do
    metric("tasks_runs_total", { kind = kind.name, outcome = state }):remove()
    by_kind[kind.name] = nil
  end
  metric "tasks_failed_total"
  if record.duration_ms then
    set("tasks_last_duration_seconds", record.duration_ms / 1000)
  end
  if record.succeeded_ms then
    set("tasks_last_success_timestamp_seconds", record.succeeded_ms // 1000)
  end
  labels.queue = kind.queue
  local age_ms = not record.pause and record.oldest_ms and core.wall_ms() - record.oldest_ms
  set("tasks_oldest_queued_seconds", math.max(0, age_ms or 0) / 1000)
  set("tasks_queued", record.queued)
  set("tasks_running", record.running)
  set("tasks_paused", record.pause and 1 or 0)
  set("tasks_retained_failures", record.failed)
  set("tasks_failed_attempts_total", record.failed_attempts or 0)
  set("tasks_evicted_total", record.evicted or 0)
end

local function is_recent(at_ms)
  return at_ms and core.cluster_time_ms() - at_ms < RECENT_MS
end

local function describe_exit(run)
  return run.error or program.describe_exit(run) or "no reason was recorded"
end

-- Returns true if a kind's outage says more about one task than about the kind, because no other task has
-- failed since the last success. With overdue_ms, that success must have followed the task's submission.
local function is_one_bad_task(kind)
  local outage = kind.record.outage
  if kind.overdue_ms then
    return outage.is_isolated
  end
  return outage.id and (kind.record.succeeded_ms or kind.name == NO_KIND)
end

-- Time counts only up to the last failure while an attempt may still succeed; after many failures, that is
-- for twice the duration of the last success. By default, a bad task is not overdue once it has ended.
local function is_failing(kind)
  local outage, failure = kind.record.outage, kind.record.failure or {}
  if not outage then
    return false
  end
  if is_one_bad_task(kind) and not failure.is_retrying and not kind.overdue_ms then
    return false
  end
  local limit_ms = kind.overdue_ms or FAILING_MS
  if outage.last_ms - outage.first_ms >= limit_ms then
    return kind.is_overdue(0)
  end
  if kind.record.running > 0 then
    if (outage.count or 0) < kind.record.policy.failing_after then
      return false
    end
    limit_ms = math.max(limit_ms, 2 * (kind.record.success_ms or 0))
  end
  return kind.is_overdue(outage.first_ms + limit_ms - core.cluster_time_ms())
end

-- Exports the metrics of { name, record, stranded, failing, is_late, is_overdue(left_ms) }, and returns its
-- problems.
function reporting.examine(kind)
  export(kind)
  local record, problems = kind.record, {}
  local which = kind.name == NO_KIND and "without a kind" or "of kind " .. kind.name
  local function count_tasks(count)
    return ("%d task%s %s"):format(count, count == 1 and "" or "s", which)
  end
  local function command(words, name)
    name = name or kind.name
    if not name:find "^[%w_.-]+$" then
      name = "'" .. name:gsub("'", [['\'']]) .. "'"
    end
    return ("moonkeeper tasks %s %s%s"):format(
      words,
      name,
      kind.queue == "tasks" and "" or " --prefix " .. kind.queue
    )
  end
  local function add(key, problem)
    problems[("%s/%s/%s"):format(key, kind.queue, kind.name)] = problem
  end

  if kind.stranded then
    add("stranded", {
      after_ms = kind.overdue_ms or STRANDED_MS,
      cause = count_tasks(kind.stranded) .. " in the queue cannot run on any online node",
      remedy = "Start a node with the required label and kind, or use "
        .. command "cancel --state queued --kind",
    })
  end
  if record.is_removed then
    return problems
  end
  local is_down = is_failing(kind)
  if is_down or kind.is_late then
    add("overdue", {
      severity = not kind.is_late and is_one_bad_task(kind) and "warning" or "error",
      cause = ("tasks %s are overdue: %s"):format(
        which,
        is_down and "no attempt succeeds, most recently: " .. describe_exit(record.failure or {})
          or "they have waited or run for longer than overdue_ms"
      ),
      remedy = ("See %s. Remove the cause, or use %s"):format(
        command "list --kind",
        command "pause"
      ),
    })
  end
  local last = record.failed > 0 and record.last_failed
  if last and (last.successes == record.counts.ok or is_recent(last.at_ms)) then
    add("failed", {
      severity = "warning",
      cause = ("%s failed, most recently: %s"):format(
        count_tasks(record.failed),
        describe_exit(last)
      ),
      remedy = ("See %s, and retry or purge the tasks"):format(
        command "list --state failed --kind"
      ),
    })
  end
  -- An operator dismisses this error by disposing of the remaining failures, if the limit has left any.
  if is_recent(record.evicted_ms) and (record.failed > 0 or record.has_lost_all) then
    add("evicted", {
      cause = ("the retention limit has deleted %s that had failed"):format(
        count_tasks(record.evicted)
      ),
      remedy = "Retry or purge the tasks, or raise failed_history, failed_history_bytes or the quota",
    })
  end
  if record.evicted_key and is_recent(record.evicted_key.at_ms) then
    add("keys", {
      severity = "warning",
      cause = (
        "the retention limit has deleted the idempotency key of a task %s after only %d s, so the "
        .. "task could run again"
      ):format(which, record.evicted_key.age_ms // 1000),
      remedy = "Use fewer keys or smaller arguments and results, or raise history_bytes and the quota",
    })
  end
  if kind.is_full then
    add("full", {
      cause = ("the queue is full and rejects submissions: %s queued"):format(
        count_tasks(record.queued)
      ),
      remedy = "Add slots, purge tasks, or raise max_queued or the state quota",
    })
  end
  if kind.failing[1] then
    local streak = record.failing[kind.failing[1]]
    add("node", {
      severity = "warning",
      cause = ("tasks %s keep failing on %s and succeed elsewhere"):format(
        which,
        table.concat(kind.failing, ", ")
      ),
      remedy = (
        "See %s, and repair the host. "
        .. "It gets only occasional tasks until one succeeds, or until %s"
      ):format(command("logs --attempt " .. streak.attempt, streak.id), command "resume"),
    })
  end
  return problems
end

return reporting
