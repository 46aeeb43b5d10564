-- Scheduling policy. These functions compute changes from the cluster view and do not write keys.
local mk = require "moonkeeper"
local kinds = require "tasks.kinds"
local record = require "tasks.record"
local tables = require "tasks.tables"

local plan = {}

-- Collects the inputs for one scheduling step: the members, the available nodes (leader last), each
-- node's load and one movable task, and the unfinished tasks, oldest first.
function plan.survey(settings, view)
  local tasks = view.store.by_id
  local survey = { present = {}, available = {}, load = {}, movable = {}, todo = {}, lost = 0,
    labels = kinds.labels_of(view.offers) }
  for label in pairs(kinds.labels_of(settings.nodes)) do survey.labels[label] = true end
  for _, member in ipairs(mk.cluster.members()) do
    local node = { id = member.id, offer = view.offers[member.id], is_leader = member.is_leader }
    survey.present[node.id] = true
    if node.offer and not view.offline_since[node.id] then
      table.insert(survey.available, node.is_leader and #survey.available + 1 or 1, node)
    end
  end
  for id, task in pairs(tasks) do
    if not record.FINISHED[task.value.state] then
      survey.todo[#survey.todo + 1] = id
    elseif task.value.state == "failed" and task.value.lost then
      survey.lost = survey.lost + 1
    end
  end
  table.sort(survey.todo)
  for _, id in ipairs(survey.todo) do
    local value = tasks[id].value
    if value.node then
      survey.load[value.node] = (survey.load[value.node] or 0) + 1
      if kinds.option(settings, value, "movable") and not value.cancel and not tasks[id].invalid then
        survey.movable[value.node] = id
      end
    end
  end
  for _, node in ipairs(survey.available) do
    survey.has_capacity = survey.has_capacity or (survey.load[node.id] or 0) < node.offer.slots
  end
  return survey
end

-- Returns true if a node's offer includes the label and kind that the task requires.
local function fits(settings, value, offer)
  local label = kinds.option(settings, value, "label")
  return (not label or tables.has(offer.labels, label))
    and (not value.kind or tables.has(offer.kinds, value.kind))
end

-- Returns true for a queued task that no online node could run, even with all slots free.
function plan.is_stranded(settings, value, survey)
  if value.state ~= "queued" then return false end
  for _, node in ipairs(survey.available) do
    if node.offer.slots > 0 and fits(settings, value, node.offer) then return false end
  end
  return true
end

local function after_failure(settings, value)
  local failures = (value.failures or 0) + 1
  if failures > (kinds.option(settings, value, "retries") or 0) then
    return { state = "failed", failures = failures }
  end
  local not_before_ms = mk.time.cluster_time_ms() + kinds.backoff_ms(settings, failures)
  return { state = "queued", failures = failures, node = mk.null, not_before_ms = not_before_ms }
end

-- Returns the changes to apply to a task record after an attempt. A lost attempt counts as a failure, so that
-- a task that crashes its node is not retried forever. `lost` stays set until the next attempt ends.
function plan.after_attempt(settings, value, outcome, succeeded)
  local changes = succeeded and { state = "done" } or after_failure(settings, value)
  for _, name in ipairs { "code", "signal", "result", "output", "error", "lost" } do
    changes[name] = mk.null -- Clear the results of earlier attempts.
  end
  changes.ended_ms = changes.state ~= "queued" and mk.time.wall_ms() or mk.null
  for name, detail in pairs(outcome) do changes[name] = detail end
  return changes
end

-- Returns the eligible node with the lowest utilization. The leader is chosen only if no other node
-- is eligible.
function plan.choose_node(settings, value, survey)
  local best, best_share, others
  for _, node in ipairs(survey.available) do
    if fits(settings, value, node.offer) then
      local taken, slots = survey.load[node.id] or 0, node.offer.slots
      local is_eligible = taken < slots and not (node.is_leader and others)
      if is_eligible and (not best or taken / slots < best_share) then
        best, best_share = node.id, taken / slots
      end
      others = true
    end
  end
  return best
end

-- Returns the remaining retry delay in cluster time, clamped because the record is untrusted.
local function pause_left_ms(settings, value)
  local left_ms = (value.not_before_ms or 0) - mk.time.cluster_time_ms()
  return math.min(left_ms, kinds.backoff_ms(settings, value.failures or 0))
end

local function decide_queued(settings, task, survey, now_ms)
  local value = task.value
  if value.cancel then return { state = "canceled", ended_ms = now_ms } end
  local err = task.invalid and "invalid task: " .. task.invalid
    or kinds.validate(settings, value, survey.labels)
  if err then return { state = "failed", error = err, ended_ms = now_ms } end
  local wait_ms = pause_left_ms(settings, value)
  if wait_ms > 0 then return nil, wait_ms end
  if not survey.has_capacity then return nil end -- Avoids searching the nodes for every queued task.
  local node = plan.choose_node(settings, value, survey)
  return node and { state = "assigned", node = node, attempt = value.attempt + 1, assigned_ms = now_ms,
    error = mk.null }
end

-- Returns the changes to apply to a task (or nil) and the delay until it must be checked again.
function plan.decide(settings, task, survey, offline_since, now_ms)
  local value = task.value
  if value.state == "queued" or task.invalid then return decide_queued(settings, task, survey, now_ms) end
  local delay_ms = value.state == "running" and settings.move_after_ms or 0
  local wait_ms = survey.present[value.node] and offline_since[value.node]
    and offline_since[value.node] + delay_ms - mk.time.now_ms()
  if not survey.present[value.node] or wait_ms and wait_ms <= 0 then
    if value.cancel then return { state = "canceled", ended_ms = now_ms } end
    if value.state == "running" then
      local outcome = { error = value.node .. " was lost while running the task", lost = true }
      return plan.after_attempt(settings, value, outcome, false)
    end
    return { state = "queued", node = mk.null, moves = (value.moves or 0) + 1 }
  end
  return nil, wait_ms
end

-- Selects one task to move to a node with at least two fewer tasks; the margin prevents
-- oscillation. Returns the task ID and changes, or nil.
function plan.move(settings, tasks, survey, now_ms)
  for _, from in ipairs(tables.sorted_keys(survey.movable)) do
    local id = survey.movable[from]
    local value = tasks[id] and tasks[id].value
    local to = value and value.node == from and plan.choose_node(settings, value, survey)
    if to and (survey.load[to] or 0) + 2 <= survey.load[from] then
      return id, { state = "assigned", node = to, attempt = value.attempt + 1, assigned_ms = now_ms,
        moves = (value.moves or 0) + 1 }
    end
  end
end

return plan
