-- The default hooks of a queue, which present its runs to programs and operators as tasks: their
-- names, environment, metrics, events and health problems. cron replaces them with Queue:set_hooks.
--
-- Problems are derived from the replicated record of a kind (see jobs.sm.lua). Its field `failure`
-- describes the last failed attempt, `last_failed` the last task that has used up its retries, and
-- `outage` all failed attempts since the last success.
--
-- `status` is the queue.KindStatus of a kind. A task is evicted when a retention limit deletes it.
local core = require "moonkeeper.core"
local history = require "moonkeeper.api.history"
local json = require "moonkeeper.api.json"
local metrics = require "moonkeeper.queue.metrics"
local program = require "moonkeeper.work.program"

local NO_KIND = "(none)"
local STRANDED_MS = 5000 -- default of overdue_ms for tasks that no node accepts
local OUTAGE_MS = 30000 -- default of overdue_ms for an outage
local LONG_HOLD_MS = 300000 -- duration from which a hold, or a series of them, is a warning
-- time for which a failure or an eviction is reported despite later successes
local RECENT_MS = 3600000
local FINAL_STATES = { done = true, failed = true, canceled = true }

---@class queue.Outage
---@field first_ms integer Cluster time of the first failure.
---@field last_ms integer Cluster time of the last failure.
---@field count integer? Number of failed attempts, except for attempts that have lost their node.
---@field id string? ID of the task, while all failures belong to a single one.
---@field is_isolated boolean? With `id`, whether the kind has succeeded since that task was submitted.

local reporting = {}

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

-- ---- results ------------------------------------------------------------------------------------

-- Counts a task whose end this node has recorded, and logs it if it has failed. The outcome
-- "repeated" is not the end of a task, but a late result of an earlier attempt.
function reporting.on_result(run)
  if not FINAL_STATES[run.state] or run.outcome == "repeated" then
    return
  end
  metrics.count_finished(run)
  if run.state ~= "failed" then
    return
  end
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

-- ---- problems -----------------------------------------------------------------------------------

local function is_recent(at_ms)
  return at_ms and core.cluster_time_ms() - at_ms < RECENT_MS
end

local function describe_exit(run)
  return run.error or program.describe_exit(run) or "no reason was recorded"
end

-- Returns true if a kind's outage says more about one task than about the kind, because no other
-- task has failed since the last success. With overdue_ms, that success must have followed the
-- task's submission. Tasks without a kind are unrelated to each other, so they need no success to
-- compare with.
local function is_one_bad_task(status)
  local outage = status.record.outage
  if status.overdue_ms then
    return outage.is_isolated
  end
  if not outage.id then
    return false
  end
  return status.record.succeeded_ms ~= nil or status.name == NO_KIND
end

-- Returns true if the outage of a kind has lasted for too long.
local function has_long_outage(status)
  local outage = status.record.outage
  local failure = status.record.failure or {}
  if not outage then
    return false
  end
  -- Without overdue_ms, a single bad task stops counting as an outage once it has ended.
  if is_one_bad_task(status) and not failure.is_retrying and not status.overdue_ms then
    return false
  end
  local limit_ms = status.overdue_ms or OUTAGE_MS
  if outage.last_ms - outage.first_ms >= limit_ms then
    return status.is_overdue(0) -- true unless the kind is paused or held
  end
  -- A running attempt may still succeed, so the time since the last failure does not count yet.
  -- After many failures it does count, but the limit is then at least twice the duration of the
  -- last success.
  if status.record.running > 0 then
    if (outage.count or 0) < status.record.policy.failing_after then
      return false
    end
    local success_duration_ms = status.record.success_ms or 0
    limit_ms = math.max(limit_ms, 2 * success_duration_ms)
  end
  return status.is_overdue(outage.first_ms + limit_ms - core.cluster_time_ms())
end

local function describe_kind(status)
  return status.name == NO_KIND and "without a kind" or "of kind " .. status.name
end

local function format_count(status, count)
  return ("%d task%s %s"):format(count, count == 1 and "" or "s", describe_kind(status))
end

local function quote_for_shell(word)
  if word:find "^[%w_.-]+$" then
    return word
  end
  return "'" .. word:gsub("'", [['\'']]) .. "'"
end

-- Returns a command line for a remedy. Its argument defaults to the name of the kind.
local function format_command(status, words, argument)
  local command = ("moonkeeper tasks %s %s"):format(words, quote_for_shell(argument or status.name))
  if status.queue == "tasks" then
    return command
  end
  return command .. " --queue " .. status.queue
end

-- Each of the following checks returns a problem or nil.

local function check_stranded(status)
  if not status.stranded then
    return nil
  end
  return {
    after_ms = status.overdue_ms or STRANDED_MS,
    cause = format_count(status, status.stranded) .. " in the queue cannot run on any online node",
    remedy = "Start a node with the required label and kind. To cancel all queued tasks of this "
      .. "kind, including those that could run, use "
      .. format_command(status, "cancel --state queued --kind"),
  }
end

local function check_overdue(status)
  local reason
  if has_long_outage(status) then
    reason = "no attempt succeeds, most recently: " .. describe_exit(status.record.failure or {})
  elseif status.is_late then
    reason = "they have waited or run for longer than overdue_ms"
  else
    return nil
  end
  local is_minor = not status.is_late and is_one_bad_task(status)
  return {
    severity = is_minor and "warning" or "error",
    cause = ("tasks %s are overdue: %s"):format(describe_kind(status), reason),
    remedy = ("See %s. Remove the cause, or use %s"):format(
      format_command(status, "list --kind"),
      format_command(status, "pause")
    ),
  }
end

local function check_hold(status)
  local record = status.record
  local hold = record.hold
  if not hold or record.pause or hold.until_ms - record.held_ms < LONG_HOLD_MS then
    return nil
  end
  return {
    severity = "warning",
    cause = ("tasks %s are held until %s, because task %s was postponed with hold_kind"):format(
      describe_kind(status),
      os.date("!%Y-%m-%dT%H:%M:%SZ", hold.until_ms // 1000),
      hold.id
    ),
    remedy = ("Wait, or put the task last, which ends the hold, with %s and then %s"):format(
      format_command(status, "cancel", hold.id),
      format_command(status, "retry", hold.id)
    ),
  }
end

local function check_failed_tasks(status)
  local record = status.record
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
      format_count(status, record.failed),
      describe_exit(last)
    ),
    remedy = ("See %s, and retry or purge the tasks"):format(
      format_command(status, "list --state failed --kind")
    ),
  }
end

local function check_evicted_tasks(status)
  local record = status.record
  if not is_recent(record.evicted_ms) then
    return nil
  end
  -- An operator dismisses this error by retrying or purging the remaining failed tasks. If the
  -- limit itself has deleted the last of them, the error stays.
  if record.failed <= 0 and not record.has_lost_all then
    return nil
  end
  return {
    cause = ("the retention limit has deleted %s that had failed"):format(
      format_count(status, record.evicted)
    ),
    remedy = "Retry or purge the tasks, or raise failed_history, failed_history_bytes or the quota",
  }
end

-- A task's idempotency key is deleted together with the task, after which a duplicate is not
-- recognized.
local function check_evicted_key(status)
  local evicted = status.record.evicted_key
  if not evicted or not is_recent(evicted.at_ms) then
    return nil
  end
  return {
    severity = "warning",
    cause = (
      "the retention limit has deleted the idempotency key of a task %s after only %d s, so the "
      .. "task could run again"
    ):format(describe_kind(status), evicted.age_ms // 1000),
    remedy = "Use fewer keys or smaller arguments and results, or raise history_bytes and the quota",
  }
end

local function check_full(status)
  if not status.is_full then
    return nil
  end
  return {
    cause = ("the queue is full and rejects submissions: %s queued"):format(
      format_count(status, status.record.queued)
    ),
    remedy = "Add slots, purge tasks, or raise max_queued or the state quota",
  }
end

local function check_failing_nodes(status)
  if not status.failing[1] then
    return nil
  end
  -- The record of the consecutive failures on the first such node, which names the last failed
  -- attempt.
  local streak = status.record.failing[status.failing[1]]
  local show_last_failure = format_command(status, "logs --attempt " .. streak.attempt, streak.id)
  return {
    severity = "warning",
    cause = ("tasks %s keep failing on %s and succeed elsewhere"):format(
      describe_kind(status),
      table.concat(status.failing, ", ")
    ),
    remedy = (
      "See %s, and repair the host. "
      .. "It gets only occasional tasks until one succeeds, or until %s"
    ):format(show_last_failure, format_command(status, "resume")),
  }
end

-- Exports the metrics of a kind, and returns its problems by key.
---@param status queue.KindStatus Described in queue/monitor.lua.
function reporting.examine(status)
  metrics.export_kind(status)
  local problems = {}
  local function add(key, problem)
    if problem then
      problems[("%s/%s/%s"):format(key, status.queue, status.name)] = problem
    end
  end
  add("stranded", check_stranded(status))
  if status.record.is_removed then
    return problems
  end
  add("overdue", check_overdue(status))
  add("held", check_hold(status))
  add("failed", check_failed_tasks(status))
  add("evicted", check_evicted_tasks(status))
  add("keys", check_evicted_key(status))
  add("full", check_full(status))
  add("node", check_failing_nodes(status))
  return problems
end

return reporting
