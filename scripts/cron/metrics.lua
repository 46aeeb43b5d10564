-- Exports the metrics of each job from its job key.
local mk = require "moonkeeper"
local stored = require "moonkeeper.job.stored"

local OUTCOMES = { "ok", "failed", "timeout", "killed", "canceled", "interrupted", "skipped", "missed" }
local HELP = {
  cron_runs_total = "Number of finished runs in the cluster, by outcome.",
  cron_last_success_timestamp_seconds = "Unix time at which the last successful run ended, or 0.",
  cron_last_duration_seconds = "Duration of the last attempt.",
  cron_running = "Whether the job is running.",
}

local metrics = {}

local series = {} -- exported metrics, by job name and then by outcome or metric name

function metrics.export(name, state)
  series[name] = series[name] or {}
  local function set(metric, value, outcome)
    local id, open = outcome or metric, outcome and mk.metrics.counter or mk.metrics.gauge
    series[name][id] = series[name][id]
      or open(metric, { name = name, outcome = outcome }, { help = HELP[metric] })
    series[name][id]:set(value)
  end
  set("cron_last_success_timestamp_seconds", stored.count(state.succeeded_ms) // 1000)
  set("cron_last_duration_seconds", stored.count(state.duration_ms) / 1000)
  set("cron_running", state.running and 1 or 0)
  local counts = stored.table(state.counts)
  for _, outcome in ipairs(OUTCOMES) do
    local count = stored.count(counts[outcome])
    if outcome == "interrupted" then count = count + stored.count(state.retracted) end
    -- Rare outcomes are exported only after they first occur, because the number of time series is limited.
    if count > 0 or outcome == "ok" or outcome == "failed" then set("cron_runs_total", count, outcome) end
  end
end

function metrics.remove(name)
  for _, metric in pairs(series[name] or {}) do metric:remove() end
  series[name] = nil
end

return metrics
