-- Reports health problems and metrics for cron jobs. Every node computes them from the replicated state, so
-- they remain available after a leader change and when the leader is not running this script.
local mk = require "moonkeeper"

local INTERVAL_MS, PROBE_MS, UNSCHEDULED_MS, WAITING_MS = 30000, 2000, 5000, 3000

local OUTCOMES = { "ok", "failed", "timeout", "killed", "interrupted", "skipped", "missed" }
local HELP = {
  cron_runs_total = "Number of finished runs in the cluster, by outcome.",
  cron_last_success_timestamp_seconds = "Unix time at which the last successful run ended, or 0.",
  cron_last_duration_seconds = "Duration of the last attempt.",
  cron_running = "Whether the job is running.",
}

local series = {} -- exported metrics, by job name and then by outcome or metric name

local function as_table(value) return type(value) == "table" and value or {} end
local function as_count(value) return math.type(value) == "integer" and math.max(0, value) or 0 end

local function export(name, state)
  series[name] = series[name] or {}
  local function set(metric, value, outcome)
    local id, open = outcome or metric, outcome and mk.metrics.counter or mk.metrics.gauge
    series[name][id] = series[name][id]
      or open(metric, { name = name, outcome = outcome }, { help = HELP[metric] })
    series[name][id]:set(value)
  end
  set("cron_last_success_timestamp_seconds", as_count(state.succeeded_ms) // 1000)
  set("cron_last_duration_seconds", as_count(state.duration_ms) / 1000)
  set("cron_running", state.running and 1 or 0)
  for _, outcome in ipairs(OUTCOMES) do
    local count = as_count(as_table(state.counts)[outcome])
    -- Rare outcomes are exported only after they first occur, because the number of time series is limited.
    if count > 0 or outcome == "ok" or outcome == "failed" then set("cron_runs_total", count, outcome) end
  end
end

local function remove_stale_series(configured)
  for name, metrics in pairs(series) do
    if not configured[name] then
      for _, metric in pairs(metrics) do metric:remove() end
      series[name] = nil
    end
  end
end

local function describe_failure(name, failure)
  if type(failure) ~= "table" then return nil end
  local is_final = (failure.state == "failed" or failure.state == "timeout") and not failure.is_retrying
  return {
    severity = is_final and "error" or "warning",
    cause = ("job %s did not succeed on %s (%s): %s")
      :format(name, failure.node, failure.state, failure.reason),
    remedy = ("See moonkeeper cron history %s. To try again, use moonkeeper cron run %s. If a deployment "
      .. "caused the failure, run moonkeeper apps rollback %s"):format(name, name, mk.info().app),
  }
end

local function describe_waiting(name, state)
  if as_count(state.queued) == 0 or as_table(state.last).state ~= "skipped" then return nil end
  return {
    severity = "warning", after_ms = WAITING_MS,
    cause = ("job %s is behind schedule because its next run is waiting for a retry or for the lease of an "
      .. "earlier run"):format(name),
    remedy = "See moonkeeper cron history " .. name,
  }
end

-- A hung run is not recorded as a failure, but it prevents all later runs from starting.
local function describe_overrun(name, state)
  if type(state.running) ~= "table" then return describe_waiting(name, state) end
  local expected_waiting = state.overlap == "kill" and 1 or 0
  local is_blocking = as_table(state.last).state == "skipped" or as_count(state.queued) > expected_waiting
  if not is_blocking then return nil end
  return {
    severity = "warning",
    cause = ("job %s is behind schedule because its run %s is still in progress on %s")
      :format(name, state.running.slot, state.running.node),
    remedy = "Stop the process if it hangs, and set timeout_ms to limit later runs",
  }
end

-- `state` is the job's entry in Scheduler:describe() on the leader.
local function describe_unscheduled(name, leader, state)
  if state == true then return nil end
  return {
    after_ms = UNSCHEDULED_MS,
    cause = ("job %s is not being scheduled by the leader %s%s")
      :format(name, leader, state and ": " .. state or ""),
    remedy = "Check that the leader runs this application with the same jobs, and see its log",
  }
end

local function check(prefix, topic, configured)
  local leader = mk.raft.status().leader_id
  local items = leader and mk.kv.list(prefix)
  if not items then return nil end
  local scheduled = mk.cluster.call(leader, topic, nil, PROBE_MS) or {}
  local states, problems = {}, {}
  for _, item in ipairs(items) do states[item.key:sub(#prefix + 1)] = item.value end
  for name in pairs(configured) do
    local state = as_table(states[name])
    export(name, state)
    problems[name] = describe_failure(name, state.failure)
    problems[name .. "/overrun"] = describe_overrun(name, state)
    problems[name .. "/scheduler"] = describe_unscheduled(name, leader, scheduled[name])
  end
  remove_stale_series(configured)
  return problems
end

-- Returns an mk.Monitor for the configured jobs. describe_scheduler is the handler for probe requests from
-- any node.
local function start(settings, configured, describe_scheduler)
  local prefix, topic = settings.prefix .. "/jobs/", settings.prefix .. ".scheduler"
  mk.cluster.handle(topic, describe_scheduler)
  local monitor = mk.health.monitor(function() return check(prefix, topic, configured) end,
    { interval_ms = INTERVAL_MS, prefix = prefix })
  mk.on("leader_elected", function() monitor:wake() end, { name = "cron" })
  return monitor
end

return { start = start }
