-- Reports health problems and metrics for the task queue, and what a drain must wait for. Every node computes
-- them from its view of the replicated records, so they are not affected by leader changes.
local mk = require "moonkeeper"
local controller = require "tasks.controller"
local kinds = require "tasks.kinds"
local Placement = require "tasks.placement"
local record = require "tasks.record"

local INTERVAL_MS, PROBE_MS, STALLED_MS = 2000, 2000, 5000
local SEE_FAILED = "See moonkeeper tasks list --state failed, and retry the tasks or delete their keys"

local function count_tasks(count) return count == 1 and "1 task" or count .. " tasks" end

-- ---- finished tasks ------------------------------------------------------------------------------

-- Returns the last finished and the last successful task by kind, and the number of lost tasks. The tasks of
-- a removed kind are ignored, because no later success could clear their problem.
local function survey_history(view)
  local last, last_done, lost = {}, {}, 0
  local function keep_later(latest, summary)
    local other = latest[summary.kind]
    if not other or view.finished_before(other, summary) then latest[summary.kind] = summary end
  end
  for _, summary in pairs(view.finished) do
    if summary.state ~= "canceled" and not summary.has_removed_kind then
      keep_later(last, summary)
      if summary.state == "done" then keep_later(last_done, summary) end
      if summary.lost then lost = lost + 1 end
    end
  end
  return last, last_done, lost
end

local function export(kind, last, last_done)
  local labels = { kind = kind }
  if math.type(last.started_ms) and math.type(last.ended_ms) then
    mk.metrics.gauge("tasks_last_duration_seconds", labels, { help = "Duration of the last finished task." })
      :set(math.max(0, last.ended_ms - last.started_ms) / 1000)
  end
  if last_done and math.type(last_done.ended_ms) then
    mk.metrics.gauge("tasks_last_success_timestamp_seconds", labels,
      { help = "Unix time at which the last successful task ended." }):set(last_done.ended_ms // 1000)
  end
end

local function check_history(view, problems)
  local last, last_done, lost = survey_history(view)
  for kind, summary in pairs(last) do
    export(kind, summary, last_done[kind])
    if summary.state == "failed" and not summary.lost then
      local which = kind == kinds.NONE and "without a kind" or "of kind " .. kind
      problems["failed/" .. kind] = { severity = "warning", remedy = SEE_FAILED,
        cause = ("the last task %s failed: %s"):format(which, summary.reason) }
    end
  end
  if lost > 0 then
    problems.lost = { severity = "warning", cause = count_tasks(lost) .. " failed due to node loss",
      remedy = SEE_FAILED }
  end
end

-- ---- queued tasks --------------------------------------------------------------------------------

-- Returns the number of queued tasks that no node could run even with all slots free. If a filter is given,
-- counts only the tasks whose requirements it accepts.
local function count_stranded(settings, view, filter)
  local placement, count = Placement.new(settings, view), 0
  for i, class in ipairs(view.queue:list_classes()) do
    if i % 1000 == 0 then mk.task.checkpoint() end
    local requirements = class.requirements
    local is_stranded = requirements and not placement:candidates(requirements)[1]
    if is_stranded and (not filter or filter(requirements)) then count = count + class.count end
  end
  return count
end

local function check_queue(settings, view, problems)
  local stranded = count_stranded(settings, view)
  if stranded > 0 then
    problems.stranded = { after_ms = STALLED_MS,
      cause = count_tasks(stranded) .. " in the queue cannot run on any online node",
      remedy = "Start a node with the required label and kind. See moonkeeper tasks list --state queued" }
  end
  local leader = mk.raft.status().leader_id
  local has_work = next(view.queue.classes) or next(view.active)
  if has_work and leader and not controller.runs_on(settings, leader, PROBE_MS) then
    problems.controller = { after_ms = STALLED_MS,
      cause = ("the leader %s is not assigning tasks"):format(leader),
      remedy = "If the leader is handing over, wait for its work to stop. Otherwise, check that it runs "
        .. "this application, and see its log" }
  end
end

-- ---- drain ---------------------------------------------------------------------------------------

local function list_drain_reasons(settings, view, runner, offer)
  if not view.is_synced then return { "the tasks are being read" } end
  local reasons, own = {}, offer.own
  local stranded = count_stranded(settings, view, function(requirements)
    return own.slots > 0 and Placement.fits(requirements, mk.info().id, own)
  end)
  if stranded > 0 then
    reasons[1] = ("no other node is eligible for %s in the queue"):format(count_tasks(stranded))
  end
  for _, id in ipairs(runner:task_ids()) do
    reasons[#reasons + 1] = ("task %s is running"):format(record.short_id(id))
  end
  return reasons
end

local monitor = {}

function monitor.start(settings, view, runner, offer)
  mk.health.monitor(function()
    if not view.is_synced then return nil end
    local problems = {}
    check_history(view, problems)
    check_queue(settings, view, problems)
    return problems
  end, { interval_ms = INTERVAL_MS })
  mk.job.on_drain(function() return list_drain_reasons(settings, view, runner, offer) end)
end

return monitor
