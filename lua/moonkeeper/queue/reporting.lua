-- The default hooks of a queue, which present its runs to programs and operators as tasks: their names,
-- environment, metrics, events and health problems. cron replaces them with Queue:set_hooks.
--
-- Problems are derived from the replicated record of a kind (see jobs.sm.lua). Its field `failure` describes
-- the last failed attempt, `last_failed` the last task that has used up its retries, and `outage` all failed
-- attempts since the last success.
--
-- The parameter `kind` is a queue.KindStatus. A task is evicted when a retention limit deletes it.
local core = require "moonkeeper.core"
local history = require "moonkeeper.api.history"
local json = require "moonkeeper.api.json"
local program = require "moonkeeper.work.program"

local NO_KIND = "(none)"
local STRANDED_MS = 5000 -- default of overdue_ms for tasks that no node accepts
local FAILING_MS = 30000 -- default of overdue_ms for an outage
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

---@class queue.Outage
---@field first_ms integer Cluster time of the first failure.
---@field last_ms integer Cluster time of the last failure.
---@field count integer? Number of failed attempts, except for those that have lost their node.
---@field id string? ID of the task, while all failures belong to a single one.
---@field is_isolated boolean? With `id`, whether the kind has succeeded since that task was submitted.

local reporting = {}

local function open_metric(name, labels)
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
  local encoded_args
  if args ~= nil then
    encoded_args = json.encode(args)
  end
  local env = { TASK_ID = run.id, TASK_ATTEMPT = tostring(run.attempt), TASK_ARGS = encoded_args }
  return { id = run.id }, env
end

-- ---- events and metrics --------------------------------------------------------------------------

local counters = { done = {}, failed = {}, canceled = {} } -- series of tasks_runs_total, by state and kind

-- Counts a task whose end this node has recorded, and logs it if it has failed. The outcome "repeated" is not
-- the end of a task, but a late result of an earlier attempt.
function reporting.on_result(run)
  local by_kind = counters[run.state]
  if not by_kind or run.outcome == "repeated" then
    return
  end
  if not by_kind[run.kind] then
    by_kind[run.kind] = open_metric("tasks_runs_total", { kind = run.kind, outcome = run.state })
  end
  by_kind[run.kind]:add()
  if run.state ~= "failed" then
    return
  end
  open_metric("tasks_failed_total"):add()
  local name = "task " .. run.id
  if run.kind ~= NO_KIND then
    name = name .. " of kind " .. run.kind
  end
  history.record("run_failed", name .. " failed", { subject = run.kind, severity = "error" })
  core.log(
    "error",
    "tasks: task failed",
    { id = run.id, attempt = run.attempt, err = run.error, code = run.code, signal = run.signal }
  )
end

-- By the name of a kind, the set of queues that have it. They share the series without the label `queue`.
local exporters = {}

-- Records whether a queue still exports a kind. Returns true if any queue does.
local function update_exporters(kind, is_obsolete)
  local queues = exporters[kind.name] or {}
  if is_obsolete then
    queues[kind.queue] = nil
  else
    queues[kind.queue] = true
  end
  local has_exporter = next(queues) ~= nil
  exporters[kind.name] = has_exporter and queues or nil
  return has_exporter
end

local function remove_counters(name)
  for state, by_kind in pairs(counters) do
    open_metric("tasks_runs_total", { kind = name, outcome = state }):remove()
    by_kind[name] = nil
  end
end

-- Updates the series of a kind, or removes them if nothing is left of the kind. Series outlive a restart of
-- the app, so they must be opened before they can be removed.
local function export_metrics(kind)
  local record = kind.record
  local shared = { kind = kind.name }
  local own = { kind = kind.name, queue = kind.queue }
  local is_obsolete = record.is_removed and record.queued + record.running + record.failed == 0
  local has_exporter = update_exporters(kind, is_obsolete)
  -- The series of an obsolete kind are removed. One without the label `queue` stays while any queue has the
  -- kind.
  local function set(name, labels, value)
    if not is_obsolete then
      open_metric(name, labels):set(value)
    elseif labels.queue or not has_exporter then
      open_metric(name, labels):remove()
    end
  end
  if not has_exporter then
    remove_counters(kind.name)
  end
  open_metric "tasks_failed_total" -- Opening the counter exports it as 0 before the first failure.
  if record.duration_ms then
    set("tasks_last_duration_seconds", shared, record.duration_ms / 1000)
  end
  if record.succeeded_ms then
    set("tasks_last_success_timestamp_seconds", shared, record.succeeded_ms // 1000)
  end
  local age_ms = 0
  if record.oldest_ms and not record.pause then
    age_ms = math.max(0, core.median_wall_ms() - record.oldest_ms)
  end
  set("tasks_oldest_queued_seconds", own, age_ms / 1000)
  set("tasks_queued", own, record.queued)
  set("tasks_running", own, record.running)
  set("tasks_paused", own, record.pause and 1 or 0)
  set("tasks_retained_failures", own, record.failed)
  set("tasks_failed_attempts_total", own, record.failed_attempts or 0)
  set("tasks_evicted_total", own, record.evicted or 0)
end

-- ---- problems ------------------------------------------------------------------------------------

local function is_recent(at_ms)
  return at_ms and core.cluster_time_ms() - at_ms < RECENT_MS
end

local function describe_exit(run)
  return run.error or program.describe_exit(run) or "no reason was recorded"
end

-- Returns true if a kind's outage says more about one task than about the kind, because no other task has
-- failed since the last success. With overdue_ms, that success must have followed the task's submission.
-- Tasks without a kind are unrelated to each other, so they need no success to compare with.
local function is_one_bad_task(kind)
  local outage = kind.record.outage
  if kind.overdue_ms then
    return outage.is_isolated
  end
  if not outage.id then
    return false
  end
  return kind.record.succeeded_ms ~= nil or kind.name == NO_KIND
end

-- Returns true if the outage of a kind has lasted for too long.
local function is_failing(kind)
  local outage = kind.record.outage
  local failure = kind.record.failure or {}
  if not outage then
    return false
  end
  -- Without overdue_ms, a single bad task stops counting as an outage once it has ended.
  if is_one_bad_task(kind) and not failure.is_retrying and not kind.overdue_ms then
    return false
  end
  local limit_ms = kind.overdue_ms or FAILING_MS
  if outage.last_ms - outage.first_ms >= limit_ms then
    return kind.is_overdue(0) -- true unless the kind is paused
  end
  -- A running attempt may still succeed, so the time since the last failure does not count yet. After many
  -- failures it does count, but the limit is then at least twice the duration of the last success.
  if kind.record.running > 0 then
    if (outage.count or 0) < kind.record.policy.failing_after then
      return false
    end
    local success_duration_ms = kind.record.success_ms or 0
    limit_ms = math.max(limit_ms, 2 * success_duration_ms)
  end
  return kind.is_overdue(outage.first_ms + limit_ms - core.cluster_time_ms())
end

local function describe_kind(kind)
  return kind.name == NO_KIND and "without a kind" or "of kind " .. kind.name
end

local function format_count(kind, count)
  return ("%d task%s %s"):format(count, count == 1 and "" or "s", describe_kind(kind))
end

local function quote_for_shell(word)
  if word:find "^[%w_.-]+$" then
    return word
  end
  return "'" .. word:gsub("'", [['\'']]) .. "'"
end

-- Returns a command line for a remedy. Its argument defaults to the name of the kind.
local function format_command(kind, words, argument)
  local command = ("moonkeeper tasks %s %s"):format(words, quote_for_shell(argument or kind.name))
  if kind.queue == "tasks" then
    return command
  end
  return command .. " --queue " .. kind.queue
end

-- Each of the following checks returns a problem or nil.

local function check_stranded(kind)
  if not kind.stranded then
    return nil
  end
  return {
    after_ms = kind.overdue_ms or STRANDED_MS,
    cause = format_count(kind, kind.stranded) .. " in the queue cannot run on any online node",
    remedy = "Start a node with the required label and kind, or use "
      .. format_command(kind, "cancel --state queued --kind"),
  }
end

local function check_overdue(kind)
  local is_down = is_failing(kind)
  local reason
  if is_down then
    reason = "no attempt succeeds, most recently: " .. describe_exit(kind.record.failure or {})
  elseif kind.is_late then
    reason = "they have waited or run for longer than overdue_ms"
  else
    return nil
  end
  local is_minor = not kind.is_late and is_one_bad_task(kind)
  return {
    severity = is_minor and "warning" or "error",
    cause = ("tasks %s are overdue: %s"):format(describe_kind(kind), reason),
    remedy = ("See %s. Remove the cause, or use %s"):format(
      format_command(kind, "list --kind"),
      format_command(kind, "pause")
    ),
  }
end

local function check_failed_tasks(kind)
  local record = kind.record
  local last = record.last_failed
  if record.failed <= 0 or not last then
    return nil
  end
  -- `successes` is the value that counts.ok had when the task failed.
  local has_succeeded_since = last.successes ~= record.counts.ok
  if has_succeeded_since and not is_recent(last.at_ms) then
    return nil
  end
  return {
    severity = "warning",
    cause = ("%s failed, most recently: %s"):format(
      format_count(kind, record.failed),
      describe_exit(last)
    ),
    remedy = ("See %s, and retry or purge the tasks"):format(
      format_command(kind, "list --state failed --kind")
    ),
  }
end

local function check_evicted_tasks(kind)
  local record = kind.record
  if not is_recent(record.evicted_ms) then
    return nil
  end
  -- An operator dismisses this error by retrying or purging the remaining failed tasks. If the limit itself
  -- has deleted the last of them, the error stays.
  if record.failed <= 0 and not record.has_lost_all then
    return nil
  end
  return {
    cause = ("the retention limit has deleted %s that had failed"):format(
      format_count(kind, record.evicted)
    ),
    remedy = "Retry or purge the tasks, or raise failed_history, failed_history_bytes or the quota",
  }
end

-- A task's idempotency key is deleted together with the task, after which a duplicate is not recognized.
local function check_evicted_key(kind)
  local evicted = kind.record.evicted_key
  if not evicted or not is_recent(evicted.at_ms) then
    return nil
  end
  return {
    severity = "warning",
    cause = (
      "the retention limit has deleted the idempotency key of a task %s after only %d s, so the "
      .. "task could run again"
    ):format(describe_kind(kind), evicted.age_ms // 1000),
    remedy = "Use fewer keys or smaller arguments and results, or raise history_bytes and the quota",
  }
end

local function check_full(kind)
  if not kind.is_full then
    return nil
  end
  return {
    cause = ("the queue is full and rejects submissions: %s queued"):format(
      format_count(kind, kind.record.queued)
    ),
    remedy = "Add slots, purge tasks, or raise max_queued or the state quota",
  }
end

local function check_failing_nodes(kind)
  if not kind.failing[1] then
    return nil
  end
  -- The record of the consecutive failures on the first such node, which names the last failed attempt.
  local streak = kind.record.failing[kind.failing[1]]
  local show_last_failure = format_command(kind, "logs --attempt " .. streak.attempt, streak.id)
  return {
    severity = "warning",
    cause = ("tasks %s keep failing on %s and succeed elsewhere"):format(
      describe_kind(kind),
      table.concat(kind.failing, ", ")
    ),
    remedy = (
      "See %s, and repair the host. "
      .. "It gets only occasional tasks until one succeeds, or until %s"
    ):format(show_last_failure, format_command(kind, "resume")),
  }
end

-- Exports the metrics of a kind, and returns its problems by key.
---@param kind queue.KindStatus Described in queue/monitor.lua.
function reporting.examine(kind)
  export_metrics(kind)
  local problems = {}
  local function add(key, problem)
    if problem then
      problems[("%s/%s/%s"):format(key, kind.queue, kind.name)] = problem
    end
  end
  add("stranded", check_stranded(kind))
  if kind.record.is_removed then
    return problems
  end
  add("overdue", check_overdue(kind))
  add("failed", check_failed_tasks(kind))
  add("evicted", check_evicted_tasks(kind))
  add("keys", check_evicted_key(kind))
  add("full", check_full(kind))
  add("node", check_failing_nodes(kind))
  return problems
end

return reporting
