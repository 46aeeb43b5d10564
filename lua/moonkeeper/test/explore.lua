-- c:explore: the part of an exploration that runs inside a test.
--
-- A schedule is a list of faults, and an interval is the time that one call of c:explore covers.
--
-- `moonkeeper test` first runs a test without a schedule. c:explore then only waits, and requests a
-- search (explore/search.lua). The search runs the test again with many schedules. In each of those
-- runs, c:explore injects the faults of the schedule and reports what the scripts did.
--
-- Runs with the same seed are identical until their first fault. One process, the trunk, can
-- therefore arm several schedules, and branch off a process for each when its first fault is due
-- (src/scenario/branches.h).
--
-- A trunk calls the schedules that it has armed candidates. A branch keeps one candidate and drops
-- the rest. A hit is a fault that has actually occurred. explore/survey.lua defines sites.
local actions = require "moonkeeper.test.actions"
local apps = require "moonkeeper.test.apps"
local cases = require "moonkeeper.test.cases"
local check = require "moonkeeper.test.check"
local core = require "moonkeeper.core"
local expect = require "moonkeeper.test.expect"
local fault_log = require "moonkeeper.test.fault_log"
local faults = require "moonkeeper.test.faults"
local findings = require "moonkeeper.test.explore.findings"
local inject = require "moonkeeper.test.inject"
local monitor = require "moonkeeper.test.monitor"
local names = require "moonkeeper.util.names"
local new_survey = require "moonkeeper.test.explore.survey"
local schedules = require "moonkeeper.test.explore.schedule"
local script_errors = require "moonkeeper.test.script_errors"

local DEFAULT_RUNS = 480
local DEFAULT_MAX_FAULTS = 4
-- The longest permitted fault lasts at least these multiples of c.failover_ms and of each monitor's
-- limit.
local FAULT_FAILOVERS = 2
local FAULT_MONITOR_LIMITS = 3
local REACTION_MS = 1000 -- the time that the scripts get after the last fault ends
local TIME_LIMIT_FACTOR = 3 -- applies to the time for faults to end, and for the cluster to settle
local SETTLE_ELECTIONS = 20 -- election timeouts that the nodes get to catch up
local SETTLE_POLL_MS = 10

local explore = {}

---@class explore.Candidate A schedule that this process may inject.
---@field index integer Identifies the schedule to the driver.
---@field text string
---@field injections table<integer, test.Injection> By the position of the fault in the schedule.
---@field take fun(self: explore.Candidate): boolean The function take(), for inject.lua.

---@class explore.Hit A fault that has occurred.
---@field position integer Position of the fault in its schedule.
---@field node integer
---@field time_ms number
---@field healed_ms number?

---@class explore.Interval The report for the search. The optional fields are added when the interval ends.
---@field start_ms number
---@field for_ms integer
---@field nodes integer Number of nodes.
---@field election_ms integer
---@field fault_limit_ms integer The longest time that a fault may last.
---@field faults string[] The kinds of faults to try.
---@field runs integer Number of schedules to try.
---@field max_faults integer The greatest length of a schedule.
---@field allow_inconclusive boolean?
---@field hits explore.Hit[]?
---@field sites survey.Site[]?
---@field mocks table[]? See Survey:complete.
---@field limits_ms integer[]? The TTLs and timeouts that the scripts have used.
---@field longest_ttl_ms integer? The longest of those TTLs, or 0.
---@field leader integer? The leader at the end of the interval.
---@field holders integer[]? The nodes that hold a singleton at that time.

---@type explore.Candidate[]? Nil in the first run. Only a trunk has more than one.
local candidates
---@type explore.Interval[]
local intervals = core.array {}
-- The findings (explore/findings.lua). script_errors and monitor add to these lists while the test
-- runs.
local found = { tolerated = script_errors.tolerated, outages = monitor.outages }

local function check_options(opts)
  if type(opts) ~= "table" or opts.for_ms == nil then
    expect.usage_error "explore: for_ms is missing; for example, c:explore { for_ms = 60000 }"
  end
  check.options("explore", opts)
  local is_valid_duration = opts.for_ms >= 1 and opts.for_ms < math.huge -- false for NaN
  if not is_valid_duration then
    expect.usage_error "explore: for_ms must be a finite duration of at least 1 ms"
  end
  for _, name in ipairs { "runs", "max_faults" } do
    local is_positive_integer = math.type(opts[name]) == "integer" and opts[name] >= 1
    if opts[name] and not is_positive_integer then
      expect.usage_error(("explore: %s must be a positive integer"):format(name))
    end
  end
  if opts.faults and #opts.faults == 0 then
    expect.usage_error(
      "explore: faults must be a list of names; " .. names.suggest(nil, faults.NAMES)
    )
  end
  for _, list in ipairs { opts.faults or {}, opts.exclude } do
    for _, name in pairs(list) do
      check.one_of("explore", "fault", tostring(name), faults.NAMES)
    end
  end
end

local function select_faults(opts)
  local selected = core.array {}
  for _, name in ipairs(opts.faults or faults.DEFAULT_NAMES) do
    if not names.is_one_of(name, opts.exclude or {}) then
      table.insert(selected, name)
    end
  end
  return selected
end

local function new_interval(c, opts)
  -- A fault can violate the limit of a monitor only by outlasting it.
  local fault_limit_ms = math.max(FAULT_FAILOVERS * c.failover_ms, opts.for_ms)
  for _, work_monitor in ipairs(c.monitors) do
    fault_limit_ms = math.max(fault_limit_ms, FAULT_MONITOR_LIMITS * work_monitor.limit_ms)
  end
  return {
    start_ms = core.now_ms(),
    for_ms = math.floor(opts.for_ms),
    nodes = c.n,
    election_ms = c.election_ms,
    fault_limit_ms = math.floor(fault_limit_ms),
    faults = select_faults(opts),
    runs = opts.runs or DEFAULT_RUNS,
    max_faults = opts.max_faults or DEFAULT_MAX_FAULTS,
    allow_inconclusive = opts.allow_inconclusive,
  }
end

-- Replaces the report that the search will receive. A failure can end the process at any time, so
-- the report is sent whenever it has grown.
local function send_report()
  core.notify("scenario_exploration", { intervals = intervals, findings = found })
end

local function disarm_faults(candidate)
  for _, injection in pairs(candidate.injections) do
    injection:disarm()
  end
end

-- Called when a fault of the candidate is due. Returns true in the process that injects it.
local function take(candidate)
  -- In a trunk, this request returns twice, like fork(): true in the new branch, and false in the
  -- trunk.
  if not core.request("scenario_branch", candidate.index) then
    return false
  end
  for _, other in ipairs(candidates) do
    if other ~= candidate then
      disarm_faults(other)
    end
  end
  candidates = { candidate }
  return true
end

-- The driver numbers its schedules from 0.
for i, text in ipairs(core.config().schedules or {}) do
  candidates = candidates or {}
  candidates[i] = { index = i - 1, text = text, injections = {}, take = take }
end

local function is_in_current_interval(fault)
  return (fault.interval or 1) == #intervals
end

-- Arms the faults of a schedule that belong to the current interval.
local function arm_faults(c, candidate)
  local schedule, err = schedules.parse(candidate.text)
  if not schedule then
    expect.usage_error(err)
  end
  for position, fault in ipairs(schedule) do
    if is_in_current_interval(fault) then
      candidate.injections[position] = inject.arm(c, fault, candidate)
    end
  end
end

-- Returns an explore.Hit for each fault that has occurred in the current interval.
local function describe_hits(injections)
  local hits = core.array {}
  for position, injection in pairs(injections) do
    local entry = injection.entry
    if entry and is_in_current_interval(injection.fault) then
      table.insert(hits, {
        position = position,
        node = entry.node.id,
        time_ms = entry.time_ms,
        healed_ms = entry.healed_ms,
      })
    end
  end
  return hits
end

-- Runs the interval with the faults of the schedule, and adds `hits` and the survey to it. Returns
-- when the faults have ended and the scripts have stopped raising errors.
local function run_with_faults(c, interval)
  local survey = new_survey(c)
  fault_log.follow(c)
  for _, candidate in ipairs(candidates) do
    arm_faults(c, candidate)
  end
  do
    local _ <close> = actions.listen(c, function(action)
      survey:add(action)
    end)
    core.sleep(interval.for_ms)
  end
  -- Disarm all faults before waiting for any, so that none begins after the interval.
  for _, candidate in ipairs(candidates) do
    disarm_faults(candidate)
  end
  -- If any fault has begun in this process, take() has left its schedule as the only candidate.
  for _, injection in pairs(candidates[1].injections) do
    core.wait_task(injection.task)
  end
  interval.hits = describe_hits(candidates[1].injections)
  survey:complete(interval)
  send_report()
  -- The scripts must get to act on the last fault, such as a slow reply, before the test examines
  -- them.
  local _, ended_ms = fault_log.get_latest_times(c)
  if interval.hits[1] then
    core.sleep_until(ended_ms + REACTION_MS)
  end
  script_errors.wait_for_recovery(c)
end

local function is_behind(node, index)
  local last_applied = node:last_applied()
  return last_applied and last_applied < index
end

-- Waits for a leader, and lets the other nodes catch up so that local reads reflect the interval.
local function settle(c, timeout_ms)
  local index = c:wait_leader(timeout_ms):commit_index()
  -- The test itself may have cut a node off, so reaching this deadline is not a failure.
  local until_ms = core.now_ms() + SETTLE_ELECTIONS * c.election_ms
  for id = 1, c.n do
    while is_behind(c:node(id), index) and core.now_ms() < until_ms do
      core.sleep(SETTLE_POLL_MS)
    end
  end
  c:wait_leader(timeout_ms)
end

--- Prepares a new cluster, so that faults can also hit the calls that are pending when an interval
--- begins.
function explore.prepare(c)
  if candidates then
    actions.observe(c)
  end
  if core.config().is_search then
    script_errors.require_successes(c)
  end
end

-- Implements c:explore. Runs one interval, and then waits for the monitored work and the cluster to
-- recover.
function explore.explore(c, opts)
  check_options(opts)
  apps.check_settings(c, "explore", opts.settings)
  cases.requires "sim"
  c.settings = opts.settings
  local interval = new_interval(c, opts)
  table.insert(intervals, interval)
  send_report()
  -- The test's time limit was chosen for a run without faults, and applies only to its other steps.
  local settle_ms = c.failover_ms + SETTLE_ELECTIONS * c.election_ms
  local margin_ms = TIME_LIMIT_FACTOR * (interval.fault_limit_ms + settle_ms)
  core.notify("scenario_extend", interval.for_ms + margin_ms)
  if candidates then
    run_with_faults(c, interval)
  else
    core.sleep(interval.for_ms)
  end
  for _, work_monitor in ipairs(c.monitors) do
    work_monitor:settle()
  end
  settle(c, settle_ms)
end

-- Returns true if the user has passed --schedule. In a run without any schedule, is_search is nil.
local function is_replay()
  return core.config().is_search == false
end

--- Adds the findings to the report of a test. Fails a replay that passed without one of its faults,
--- because that would look like a corrected bug.
function explore.amend(report)
  report.notes = findings.describe(found)
  if #intervals > 0 and report.notes ~= "" then
    send_report()
  end
  if report.outcome ~= "passed" or #intervals == 0 or not is_replay() then
    return report
  end
  local injected = candidates[1].injections
  for position, fault in ipairs(schedules.parse(candidates[1].text) or {}) do
    local has_occurred = injected[position] and injected[position].entry
    if not has_occurred then
      local message = (
        "the test passed, but the fault %s did not occur; if the script has changed, search "
        .. "again without --schedule"
      ):format(schedules.format { fault })
      return { outcome = "failed", message = message }
    end
  end
  return report
end

return explore
