-- Reports health problems and metrics for cron jobs. Every node computes them from the replicated state, so
-- they remain available after a leader change and when the leader is not running this script. A job is
-- examined again only when something about it has changed.
local mk = require "moonkeeper"
local attempt = require "cron.attempt"
local controls = require "cron.controls"
local follow = require "moonkeeper.kv.follow"
local metrics = require "cron.metrics"
local placement = require "cron.placement"
local stored = require "moonkeeper.job.stored"

local INTERVAL_MS, PROBE_MS, UNSCHEDULED_MS, WAITING_MS = 30000, 2000, 5000, 3000
local STARVED_MS = 10000 -- time for which a lack of process slots is reported
local JOBS_PER_CHECKPOINT = 100

-- ---- problems of one job -------------------------------------------------------------------------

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

-- A slot that was skipped for any other cause than an overlap has a reason.
local function has_skipped_overlap(state)
  local last = stored.table(state.last)
  return last.state == "skipped" and not last.reason
end

local function describe_waiting(name, state)
  if stored.count(state.queued) == 0 or not has_skipped_overlap(state) then return nil end
  return {
    severity = "warning", after_ms = WAITING_MS,
    cause = ("job %s is behind schedule because its next run is waiting for a retry, a free slot or the "
      .. "lease of an earlier run"):format(name),
    remedy = "See moonkeeper cron history " .. name,
  }
end

-- A hung run is not recorded as a failure, but it prevents all later runs from starting.
local function describe_overrun(name, state)
  if type(state.running) ~= "table" then return describe_waiting(name, state) end
  local expected_waiting = state.overlap == "kill" and 1 or 0
  if not has_skipped_overlap(state) and stored.count(state.queued) <= expected_waiting then return nil end
  return {
    severity = "warning",
    cause = ("job %s is behind schedule because its run %s is still in progress on %s")
      :format(name, state.running.slot, state.running.node),
    remedy = ("If the run hangs, use moonkeeper cron cancel %s, and set timeout_ms to limit later runs")
      :format(name),
  }
end

-- An absence of the job's nodes is an error only once it holds up a run.
local function describe_placement(options, state, members)
  if placement.has_node(options, members) then return nil end
  local problem = {
    after_ms = UNSCHEDULED_MS,
    cause = ("job %s has no eligible node: no member matches its nodes and labels"):format(options.name),
    remedy = "Change the job's nodes or labels, or label a node",
  }
  if options.user then
    problem.cause = ("%s and allows the account %s"):format(problem.cause, options.user)
    problem.remedy = "Allow the account on a host, or change the job's nodes or labels"
  end
  for _, member in ipairs(members) do
    if mk.job.allows(options, member.id) then
      problem.severity = stored.count(state.queued) > 0 and "error" or "warning"
      problem.cause = ("job %s has no eligible node: its nodes are offline or draining"):format(options.name)
      problem.remedy = "Start or undrain one of the nodes, or pause the job"
    end
  end
  return problem
end

local function describe_unscheduled(name, leader, reason)
  return {
    after_ms = UNSCHEDULED_MS,
    cause = ("job %s is not being scheduled by the leader %s%s")
      :format(name, leader, reason and ": " .. reason or ""),
    remedy = "If the leader is handing over, wait for its work to stop. Otherwise, check that all nodes run "
      .. "this application with the same jobs, and see the leader's log",
  }
end

local function describe_starvation()
  if mk.time.now_ms() - attempt.starved_ms > STARVED_MS then return nil end
  return {
    severity = "warning", after_ms = 0, -- The monitor checks every second whether the problem has ended.
    cause = "runs cannot start on this node because it has reached its limit of 256 processes",
    remedy = "Reduce the number of processes of other applications, or this application's concurrency",
  }
end

-- ---- probing the leader --------------------------------------------------------------------------

-- Returns { failing }, which maps the name of each job that cannot make progress to the reason.
local function answer_probe(scheduler)
  if not scheduler or not scheduler:is_active() then return nil end
  return { failing = scheduler.failing }
end

-- Returns the reasons of the failing jobs by name, or nil if the leader is not scheduling any job.
local function probe(leader, topic)
  -- A leader of release 0.3 answers in another format unless there is a request.
  local reply = mk.cluster.call(leader, topic, { only_failing = true }, PROBE_MS)
  return reply and reply.failing
end

-- ---- the monitor ---------------------------------------------------------------------------------

local Monitor = {}
Monitor.__index = Monitor

-- Updates the metrics of a job and the problems that follow from its key.
function Monitor:examine(name, members)
  local options, state = self.configured[name], stored.table(self.states[name])
  -- Series outlive a restart of the app, and must be opened before they can be removed.
  metrics.export(name, state)
  if not options and not state.running then metrics.remove(name) end
  local is_expected = options and not controls.paused_by(name) -- whether the job is expected to work
  self.problems[name] = is_expected and describe_failure(name, state.failure) or nil
  self.problems[name .. "/overrun"] = is_expected and describe_overrun(name, state) or nil
  self.problems[name .. "/placement"] = is_expected and describe_placement(options, state, members) or nil
  self.is_unknown[name] = is_expected and (not self.states[name] or state.removed) or nil
end

function Monitor:examine_changed()
  local changed, members, count = self.changed, mk.cluster.members(), 0
  self.changed = {}
  -- The member list can change after the event that announces it, so all jobs are examined periodically.
  if mk.time.now_ms() >= self.examine_all_ms then
    self.examine_all_ms = mk.time.now_ms() + INTERVAL_MS
    for name in pairs(self.configured) do changed[name] = true end
  end
  for name in pairs(changed) do
    self:examine(name, members)
    count = count + 1
    if count % JOBS_PER_CHECKPOINT == 0 then mk.task.checkpoint() end
  end
end

function Monitor:check()
  local leader = mk.raft.status().leader_id
  if not leader or not self.is_synced then return nil end
  local failing = probe(leader, self.topic)
  self:examine_changed()
  local problems = {}
  for key, problem in pairs(self.problems) do problems[key] = problem end
  problems["(processes)"] = describe_starvation()
  for _, names in ipairs(failing and { self.is_unknown, failing } or { self.configured }) do
    for name in pairs(names) do
      if self.configured[name] and not controls.paused_by(name) then
        problems[name .. "/scheduler"] = describe_unscheduled(name, leader, failing and failing[name])
      end
    end
  end
  return problems
end

-- Schedules the examination of one job or, without a name, of all jobs.
function Monitor:notify(name)
  if name then self.changed[name] = true else self.examine_all_ms = 0 end
  self.health:wake()
end

-- Returns the monitor of the configured jobs. get_scheduler() returns this node's scheduler or nil.
local function start(settings, configured, get_scheduler)
  local self = setmetatable({
    configured = configured, topic = settings.prefix .. ".scheduler", examine_all_ms = 0,
    states = {}, -- values of the job keys, by name
    changed = {}, -- set of the jobs to examine
    problems = {}, -- by key
    is_unknown = {}, -- set of the jobs that no leader has stored
  }, Monitor)
  mk.cluster.handle(self.topic, function() return answer_probe(get_scheduler()) end)
  self.health = mk.health.monitor(function() return self:check() end, { interval_ms = INTERVAL_MS })
  mk.on("leader_elected", function() self:notify() end, { name = "cron" })
  mk.task.spawn(follow, settings.prefix .. "/jobs/", function(name, state)
    if name then self.states[name] = state else self.is_synced = true end
    self:notify(name)
  end)
  return self
end

return { start = start }
