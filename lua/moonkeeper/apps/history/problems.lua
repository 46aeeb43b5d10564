-- Records the start and the resolution of this node's health problems. A resolution waits until the problem
-- has no active successor; see moonkeeper.util.successors.
local is_successor = require("moonkeeper.util.successors").is_successor
local store = require "moonkeeper.apps.history.store"

-- Codes of the health problems whose subject is APP or starts with "APP/".
local APP_PROBLEMS = {
  app_starting = true,
  app_failed = true,
  reload_failed = true,
  app_fallback = true,
  app_not_deployed = true,
  script_error = true,
  task_died = true,
  call_open = true,
  app_report = true,
  no_standby = true,
  work_at_risk = true,
  app_memory_low = true,
  leader_work_failed = true,
  restart_loop = true,
  cleanup_interrupted = true,
  app_limit = true,
  app_busy = true,
  call_blocked = true,
  machine_error = true,
  hook_failing = true,
  hook_gap = true,
  hook_unmatched = true,
  app_outdated = true,
  cleanup_failed = true,
  hook_lag = true,
}

local problems = {}

-- Both tables hold health_change events by the code and subject of the problem.
local active = {}
local superseded = {} -- resolutions that have to wait

local function record(ev, time_ms)
  local fields = {
    source = "health",
    kind = "problem",
    time_ms = time_ms,
    code = ev.code,
    subject = ev.subject,
    severity = ev.severity,
    message = ev.cause,
  }
  if APP_PROBLEMS[ev.code] then
    fields.app = ev.subject:match "^[^/]*"
  end
  if ev.resolved then
    fields.kind = "problem_resolved"
    fields.severity = "info"
    fields.message = "resolved: " .. ev.cause
  end
  store.record(fields)
end

local function has_successor(ev)
  for _, later in pairs(active) do
    if is_successor(later, ev) then
      return true
    end
  end
  return false
end

-- Returns the keys of the resolutions that have waited only for the problem that has ended.
local function list_released(ended)
  local keys = {}
  for key, ev in pairs(superseded) do
    if (ev == ended or is_successor(ended, ev)) and not has_successor(ev) then
      keys[#keys + 1] = key
    end
  end
  table.sort(keys)
  return keys
end

--- Handles a health_change event. The node announces a successor before it resolves the problem.
function problems.on_change(ev)
  local key = ev.code .. " " .. ev.subject
  if not ev.resolved then
    active[key] = ev
    superseded[key] = nil
    record(ev, ev.time_ms)
    return
  end
  active[key] = nil
  superseded[key] = ev
  for _, released in ipairs(list_released(ev)) do
    record(superseded[released], ev.time_ms)
    superseded[released] = nil
  end
end

return problems
