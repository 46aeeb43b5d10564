-- The metrics tasks_*, which the default hooks of a queue (reporting.lua) export.
local core = require "moonkeeper.core"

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
  tasks_oldest_queued_seconds = "Time for which the oldest task has waited for a slot; "
    .. "0 during a pause or hold.",
  tasks_evicted_total = "Number of failed tasks in the cluster that a retention limit has deleted.",
}

local metrics = {}

local function open_metric(name, labels)
  local open = name:find "_total$" and core.metrics.counter or core.metrics.gauge
  return open(name, labels, { help = HELP[name] })
end

-- series of tasks_runs_total, by state and kind
local counters = { done = {}, failed = {}, canceled = {} }

--- Counts a task that has ended in the state "done", "failed" or "canceled".
function metrics.count_finished(run)
  local by_kind = counters[run.state]
  if not by_kind[run.kind] then
    by_kind[run.kind] = open_metric("tasks_runs_total", { kind = run.kind, outcome = run.state })
  end
  by_kind[run.kind]:add()
  if run.state == "failed" then
    open_metric("tasks_failed_total"):add()
  end
end

-- By the name of a kind, the set of queues that have it. They share the series without the label
-- `queue`.
local exporters = {}

-- Records whether a queue still exports a kind. Returns true if any queue does.
local function update_exporters(status, is_obsolete)
  local queues = exporters[status.name] or {}
  if is_obsolete then
    queues[status.queue] = nil
  else
    queues[status.queue] = true
  end
  local has_exporter = next(queues) ~= nil
  exporters[status.name] = has_exporter and queues or nil
  return has_exporter
end

local function remove_counters(name)
  for state, by_kind in pairs(counters) do
    open_metric("tasks_runs_total", { kind = name, outcome = state }):remove()
    by_kind[name] = nil
  end
end

-- Updates the series of a kind, or removes them if nothing is left of the kind. Series outlive a
-- restart of the app, so they must be opened before they can be removed.
---@param status queue.KindStatus
function metrics.export_kind(status)
  local record = status.record
  local shared = { kind = status.name }
  local own = { kind = status.name, queue = status.queue }
  local is_obsolete = record.is_removed and record.queued + record.running + record.failed == 0
  local has_exporter = update_exporters(status, is_obsolete)
  -- The series of an obsolete kind are removed. One without the label `queue` stays while any queue
  -- has the kind.
  local function set(name, labels, value)
    if not is_obsolete then
      open_metric(name, labels):set(value)
    elseif labels.queue or not has_exporter then
      open_metric(name, labels):remove()
    end
  end
  if not has_exporter then
    remove_counters(status.name)
  end
  open_metric "tasks_failed_total" -- Opening the counter exports it as 0 before the first failure.
  if record.duration_ms then
    set("tasks_last_duration_seconds", shared, record.duration_ms / 1000)
  end
  if record.succeeded_ms then
    set("tasks_last_success_timestamp_seconds", shared, record.succeeded_ms // 1000)
  end
  local age_ms = 0
  if record.oldest_ms and not record.pause and not record.hold then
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

return metrics
