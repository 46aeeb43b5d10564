-- Reports health problems and metrics for the task queue. Every node computes them from its copy of the
-- replicated records, so they are not affected by leader changes.
local mk = require "moonkeeper"
local plan = require "tasks.plan"
local record = require "tasks.record"

local INTERVAL_MS, PROBE_MS, STALLED_MS = 2000, 2000, 5000
local SEE_FAILED = "See moonkeeper tasks list --state failed, and retry the tasks or delete their keys"

local function keep_later(latest, kind, task)
  if not latest[kind] or latest[kind].version < task.version then latest[kind] = task end
end

-- Returns two tables that map each task kind to its last finished task and its last successful task,
-- respectively.
local function find_latest(store)
  local finished, succeeded = {}, {}
  for _, task in pairs(store.by_id) do
    local value = task.value
    local kind = store:kind_of(value)
    if value.state == "done" or value.state == "failed" then keep_later(finished, kind, task) end
    if value.state == "done" then keep_later(succeeded, kind, task) end
  end
  return finished, succeeded
end

local function export(kind, value, success)
  local labels = { kind = kind }
  if math.type(value.started_ms) and math.type(value.ended_ms) then
    mk.metrics.gauge("tasks_last_duration_seconds", labels, { help = "Duration of the last finished task." })
      :set(math.max(0, value.ended_ms - value.started_ms) / 1000)
  end
  if success and math.type(success.value.ended_ms) then
    mk.metrics.gauge("tasks_last_success_timestamp_seconds", labels,
      { help = "Unix time at which the last successful task ended." }):set(success.value.ended_ms // 1000)
  end
end

local function check_results(store, problems)
  local finished, succeeded = find_latest(store)
  for kind, task in pairs(finished) do
    local value = task.value
    export(kind, value, succeeded[kind])
    if value.state == "failed" and not value.lost then
      local reason = value.error or value.signal and ("killed by SIG%s"):format(value.signal)
        or ("exited with code %s"):format(value.code)
      local which = kind == record.NO_KIND and "without a kind" or "of kind " .. kind
      problems["failed/" .. kind] = { severity = "warning", remedy = SEE_FAILED,
        cause = ("the last task %s failed: %s"):format(which, reason) }
    end
  end
end

local function count_tasks(count) return count == 1 and "1 task" or count .. " tasks" end

local function check_queue(settings, view, problems)
  local survey, stranded = plan.survey(settings, view), 0
  if survey.lost > 0 then
    problems.lost = { severity = "warning", cause = count_tasks(survey.lost) .. " failed due to node loss",
      remedy = SEE_FAILED }
  end
  for i, id in ipairs(survey.todo) do
    if i % 1000 == 0 then mk.task.checkpoint() end
    local task = view.store.by_id[id]
    if task and plan.is_stranded(settings, task.value, survey) then stranded = stranded + 1 end
  end
  if stranded > 0 then
    problems.stranded = { after_ms = STALLED_MS,
      cause = count_tasks(stranded) .. " in the queue cannot run on any online node",
      remedy = "Start a node with the required label and kind. See moonkeeper tasks list --state queued" }
  end
  local leader = mk.raft.status().leader_id
  if survey.todo[1] and leader
    and not (mk.cluster.call(leader, view.probe_topic, nil, PROBE_MS) or {}).is_leader then
    problems.controller = { after_ms = STALLED_MS,
      cause = ("the leader %s is not assigning tasks"):format(leader),
      remedy = "Check that the leader runs this application, and see its log" }
  end
end

local function start(settings, view)
  mk.health.monitor(function()
    local problems = {}
    check_results(view.store, problems)
    mk.task.checkpoint()
    check_queue(settings, view, problems)
    return problems
  end, { interval_ms = INTERVAL_MS })
end

return { start = start }
