-- cron: runs each scheduled job once per slot across the cluster. See scripts/README.md for
-- settings, keys and guarantees, and lua/TUTORIAL.md for a simplified implementation.
--
-- A slot is one scheduled time of a job. The leader processes slots in order and commits each state
-- change before acting on it:
--
--   queued -> running -> ok, failed, timeout, killed, interrupted (or queued for a retry)
--   skipped   the previous run was still in progress
--   missed    there was no leader at the scheduled time, and the policy does not catch up
--
-- All state except the running process is replicated, so any new leader can take over.
--
--   cron.job       scheduling loop for one job
--   cron.plan      overlap and catch-up policies
--   cron.records   replicated job state and run history
--   cron.run       process execution
--   cron.spans     sets of time intervals
local mk = require "moonkeeper"
local job = require "cron.job"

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
    name = { type = "string", required = true, format = "name" },
    schedule = { type = "string", required = true, check = check_schedule },
    tz = { type = "string", default = "UTC", check = check_zone },
    argv = { type = "table", required = true, min = 1, items = { type = "string" } },
    env = { type = "table", values = { type = "string" }, format = "environment" },
    cwd = { type = "string" },
    timeout_ms = { type = "integer", min = 1 },
    overlap = { type = "string", one_of = { "skip", "queue", "kill" }, default = "skip" },
    missed = { type = "string", one_of = { "run_once", "run_all", "skip" }, default = "run_once" },
    window_ms = { type = "integer", min = 1000, default = 60000 },
    retries = { type = "integer", min = 0, default = 0 },
    retry_ms = { type = "integer", min = 0, default = 1000 },
    history = { type = "integer", min = 1, max = 10000, default = 100 },
  } } },
}

-- Retires jobs that are no longer configured. A malformed record must not block the other jobs.
local function retire_removed_jobs(lead, jobs)
  for _, item in ipairs(assert(mk.kv.list(settings.prefix .. "/jobs/"))) do
    local options, name = item.value, item.key:match "[^/]*$"
    local ok, err = pcall(function()
      if jobs[name] or options.removed then return end
      options.name, options.retries, options.retry_ms = name, 0, 0
      job.new(lead, settings, options):retire()
    end)
    if not ok then
      lead:check()
      mk.task.checkpoint()
      mk.log.warn("cron: ignoring invalid job record", { key = item.key, err = tostring(err) })
    end
  end
end

-- Dispatches manual run requests, which are stored as cron/requests/JOB/NUMBER.
local function watch_requests(lead, jobs)
  for ev in mk.kv.watch(settings.prefix .. "/requests/", { initial = true }) do
    local name = ev.key and ev.key:match "([^/]*)/[^/]*$"
    local target = jobs[name]
    if ev.type == "set" and target then
      target:request(ev.key, ev.version)
    elseif ev.type == "set" then
      mk.log.warn("cron: run requested for unknown job", { job = name })
      mk.kv.delete(ev.key, { fence = lead.token })
    elseif ev.type == "delete" and target then
      target:remove_request(ev.key)
    elseif ev.type == "gap" then
      for _, other in pairs(jobs) do other:clear_requests() end
    end
  end
end

mk.while_leader("cron", function(lead)
  if settings.prefix ~= "cron" then assert(mk.kv.protect(settings.prefix .. "/")) end
  local jobs = {}
  for _, options in ipairs(settings.jobs) do jobs[options.name] = job.new(lead, settings, options) end
  retire_removed_jobs(lead, jobs)
  mk.log.info("cron: scheduler started", { jobs = #settings.jobs, token = lead.token })
  for _, options in ipairs(settings.jobs) do
    local instance = jobs[options.name]
    lead:spawn(instance.run_loop, instance)
  end
  watch_requests(lead, jobs)
end, { grace_ms = settings.stop_ms + 1000 })
