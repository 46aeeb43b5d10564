-- cron: runs each scheduled job once per slot across the cluster. See scripts/README.md for
-- settings, keys and guarantees, and lua/TUTORIAL.md for a simplified implementation.
--
-- A slot is a point in time at which a job is scheduled to run. The leader processes slots in order and
-- commits each state change before acting on it:
--
--   queued -> running -> ok, failed, timeout, killed, interrupted (or queued for a retry)
--   skipped   the previous run was still in progress
--   missed    there was no leader at the scheduled time, and the policy does not allow a late run
--
-- Once started, a run has its own lease and remains on the node that started it. All other state is
-- replicated, so any new leader can take over.
--
--   cron.scheduler   the leader's set of jobs
--   cron.job         scheduling loop for one job
--   cron.plan        overlap and catch-up policies
--   cron.records     replicated job state and run history
--   cron.run         execution of one attempt under a lease
--   cron.monitor     health problems and metrics
--   cron.spans       sets of time intervals
local mk = require "moonkeeper"
local monitor = require "cron.monitor"
local run = require "cron.run"
local scheduler = require "cron.scheduler"

local function check_schedule(spec)
  local _, err = mk.cron.parse(spec)
  return err and err.message
end

local function check_zone(tz)
  local _, err = mk.cron.parse("@daily", { tz = tz })
  return err and err.message
end

local settings = mk.config.declare {
  prefix = { type = "string", min = 1, default = "cron" },
  stop_ms = { type = "integer", min = 0, default = 5000 },
  jobs = { type = "table", required = true, unique = "name", items = { type = "table", fields = {
    name = { type = "string", required = true, max = 128, format = "name" },
    schedule = { type = "string", required = true, check = check_schedule },
    tz = { type = "string", default = "UTC", check = check_zone },
    argv = { type = "table", required = true, min = 1, items = { type = "string" } },
    env = { type = "table", values = { type = "string" }, format = "environment" },
    cwd = { type = "string" },
    timeout_ms = { type = "integer", min = 1 },
    lease_ms = { type = "integer", min = 1000, default = 7000 },
    overlap = { type = "string", one_of = { "skip", "queue", "kill" }, default = "skip" },
    missed = { type = "string", one_of = { "run_once", "run_all", "skip" }, default = "run_once" },
    window_ms = { type = "integer", min = 1000, default = 60000 },
    retries = { type = "integer", min = 0, default = 0 },
    retry_ms = { type = "integer", min = 0, default = 1000 },
    history = { type = "integer", min = 1, max = 10000, default = 100 },
  } } },
}

local configured = {} -- maps each job name to its options
local current -- scheduler created when this node last became leader

local health = monitor.start(settings, configured, function() return current and current:describe() end)

-- Adds or changes a job, or removes it if options is nil. A run in progress is not affected.
local function configure(name, options)
  configured[name] = options
  if current then current:reconfigure(name) end
  health:wake()
  return name
end

mk.config.reconcile("jobs", {
  start = function(options) return configure(options.name, options) end,
  update = configure,
  stop = function(name) configure(name, nil) end,
})

run.start_executor(settings.prefix)

mk.while_leader("cron", function(lead)
  if settings.prefix ~= "cron" then assert(mk.kv.protect(settings.prefix .. "/")) end
  mk.log.info("cron: scheduler started", { token = lead.token })
  current = scheduler.new(lead, settings, configured)
  mk.task.defer(function() current = nil end)
  mk.task.scope(current.run, current)
end)
