-- The transitions of a task. Each function returns changes to the task's record, in which mk.null removes a
-- field. None of them writes a key.
local mk = require "moonkeeper"
local kinds = require "tasks.kinds"
local tables = require "tasks.tables"

local REFUSAL_MS = 1000 -- delay before a task that a node has refused is assigned again
local BACKOFF_GROWTH_MAX = 1024 -- ratio of the longest retry delay to retry_ms
local OUTCOME_FIELDS = { "code", "signal", "result", "output", "error", "lost" }

---@class Outcome The result of an attempt. It can also have the fields in OUTCOME_FIELDS.
---@field succeeded boolean?
---@field ended_ms integer?

local plan = {}

local function cancel() return { state = "canceled", ended_ms = mk.time.wall_ms() } end

-- Returns true for a queued task that must not run, whatever the state of the nodes.
function plan.is_rejected(task)
  return task.value.cancel or task.invalid or not (task.value.kind or task.value.argv)
end

-- Ends a queued task that is rejected, or that cannot run for the given reason.
function plan.reject(task, reason)
  if task.value.cancel then return cancel() end
  if task.invalid then reason = "invalid task: " .. task.invalid end
  return { state = "failed", error = reason or "task has neither a kind nor argv",
    ended_ms = mk.time.wall_ms() }
end

function plan.assign(value, node)
  return { state = "assigned", node = node, attempt = value.attempt + 1, assigned_ms = mk.time.wall_ms(),
    error = mk.null }
end

local function count_move(value, changes)
  changes.moves = (value.moves or 0) + 1
  return changes
end

-- Moves an active task to another node.
function plan.move(value, node) return count_move(value, plan.assign(value, node)) end

local function after_failure(settings, value)
  local failures = (value.failures or 0) + 1
  if failures > (kinds.option(settings, value, "retries") or 0) then
    return { state = "failed", failures = failures }
  end
  local delay_ms = mk.job.backoff_ms(settings.retry_ms, settings.retry_ms * BACKOFF_GROWTH_MAX, failures)
  return { state = "queued", failures = failures, node = mk.null,
    not_before_ms = mk.time.cluster_time_ms() + delay_ms }
end

-- The results replace those of earlier attempts, so `lost` stays set until the next attempt ends.
local function after_attempt(settings, value, outcome)
  local changes = outcome.succeeded and { state = "done" } or after_failure(settings, value)
  for _, name in ipairs(OUTCOME_FIELDS) do
    if outcome[name] == nil then changes[name] = mk.null else changes[name] = outcome[name] end
  end
  changes.ended_ms = mk.null
  if changes.state ~= "queued" then changes.ended_ms = outcome.ended_ms or mk.time.wall_ms() end
  return changes
end

--- Ends the current attempt of an active task. A lost attempt counts as a failure if it had started, so that
--- a task that crashes its node is not retried forever.
---@param outcome Outcome? nil if the attempt was stopped on purpose or never started
function plan.conclude(settings, value, outcome)
  if outcome and not outcome.lost then return after_attempt(settings, value, outcome) end
  if value.cancel then return cancel() end
  if outcome and value.state == "running" then return after_attempt(settings, value, outcome) end
  if value.state == "running" then return { state = "queued", node = mk.null } end
  return { state = "queued", node = mk.null, attempt = value.attempt - 1 } -- Its number was never used.
end

-- Returns an assigned task to the queue because its node's settings do not permit it. The leader's settings
-- do, so without the delay and the list it would assign the task to the same node again at once.
function plan.refuse(settings, value)
  local changes = plan.conclude(settings, value)
  if changes.state ~= "queued" then return changes end
  changes.not_before_ms = mk.time.cluster_time_ms() + REFUSAL_MS
  changes.refused_by = tables.sorted_keys(tables.set_of(value.refused_by or {}, { [value.node] = true }))
  return changes
end

-- Takes an active task away from a node that is lost.
function plan.recover(settings, value)
  local changes = plan.conclude(settings, value,
    { error = value.node .. " was lost while running the task", lost = true })
  if value.state == "assigned" and changes.state == "queued" then count_move(value, changes) end
  return changes
end

return plan
