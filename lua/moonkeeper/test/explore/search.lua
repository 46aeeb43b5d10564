-- Searches for the fault schedules that make a test fail. This module runs in the main process of
-- `moonkeeper test`, in a plain Lua state (src/scenario/search.c).
--
-- Runs are planned in batches of a fixed size, and each batch depends only on the results of the
-- earlier ones. The outcome therefore does not depend on the number of parallel jobs.
--
-- A run is one execution of the test with a seed and a schedule. planner.lua and ../explore.lua
-- define the other terms. The function at the end of this file has five steps:
--
--   1. Run the test without faults, so that the planner learns the sites.
--   2. Run the probes (probes.lua), so that it also learns the sites that follow a change of
--      leader.
--   3. Run the planner's schedules. It learns further sites from each run that passes.
--   4. Group the failed runs by their message, and reduce each group to its simplest schedules.
--   5. Summarize the failures, the lines that were hit, and the outages.
local findings = require "moonkeeper.test.explore.findings"
local list_probes = require "moonkeeper.test.explore.probes"
local minimize = require "moonkeeper.test.explore.minimize"
local new_planner = require "moonkeeper.test.explore.planner"
local schedule = require "moonkeeper.test.explore.schedule"

local BATCH_RUNS = 32
local FAILURES_MAX = 8 -- distinct failures that are minimized and reported
local ATTEMPTS_MAX = 4 -- runs that are minimized for each failure
local LINES_SHOWN = 8
local INCONCLUSIVE = "the search is inconclusive, because %s.\n"
  .. "To accept this result, pass allow_inconclusive = true to c:explore."

---@class search.Run One execution of the test. Search:execute adds the results.
---@field seed integer
---@field faults t.Fault[] The schedule.
---@field intervals explore.Interval[]?
---@field findings table? See findings.lua.
---@field failure {where: string, message: string, faults: string}? Its `faults` is the text of the fault log.
---@field sources planner.Source[]? Added by the planner if the test has passed.
---@field hits explore.Hit[]? Likewise. The hits of all intervals, in the order of time.
---@field number integer? For a run in a group, its position among all failed runs.
---@field schedule string? For a run that is reported, the text of `faults`.
---@field others search.Run[]? Likewise. Minimal runs with the same failure but other causes.

---@class search.Driver The interface of src/scenario/search.c.
---@field first_seed integer
---@field seeds integer Number of consecutive seeds that the search may use.
---@field scale integer Multiplies the number of runs.
---@field runs_max integer? Limits that number.
---@field report table The report of a run without faults.
---@field execute fun(requests: table[], shares_prefix: boolean): table[] Returns { has_failed, where,
---  message, faults, report } for each { seed, schedule }, or nil for an interrupted run.
---@field progress fun(text: string)

---@class search.Search
---@field driver search.Driver
---@field planner planner.Planner
---@field schedules_count integer Number of planned schedules that have been executed.
---@field faults_count integer Number of faults that have occurred in them.
---@field failed_count integer Number of failed runs.
---@field groups table<string, search.Run[]> The failed runs, by the result of identify_failure().
---@field group_list search.Run[][] The same groups, in the order of their discovery.
---@field lines string[] The lines of scripts that have made calls.
---@field is_line_seen table<string, true> The same lines as a set.
---@field is_line_hit table<string, true> The lines at which a fault has occurred.
---@field outages table[] The longest outage of each work; see findings.lua.
---@field is_interrupted boolean?
local Search = {}
Search.__index = Search

-- Adds `intervals`, `findings`, and `failure` if the test failed, to each run. Returns the runs
-- that have finished. After an interrupt no run does, so minimization returns the simplest failure
-- that it has.
function Search:execute(runs)
  local requests = {}
  for i, run in ipairs(runs) do
    requests[i] = { seed = run.seed, schedule = schedule.format(run.faults) }
  end
  -- Runs with one seed are identical until their first fault, so the driver can simulate that part
  -- once.
  local shares_prefix = #runs > 1 and #runs[1].faults > 0
  local results = self.driver.execute(requests, shares_prefix)
  local finished = {}
  for i, run in ipairs(runs) do
    local result = results[i]
    if result then
      local report = result.report or { intervals = {} }
      run.intervals = report.intervals
      run.findings = report.findings
      if result.has_failed then
        run.failure = { where = result.where, message = result.message, faults = result.faults }
      end
      table.insert(finished, run)
    else
      self.is_interrupted = true
    end
  end
  return finished
end

-- ---- failures -----------------------------------------------------------------------------------

-- Returns a text that is the same for all runs with one failure. It consists of the location, and
-- of the first line of the message without the nodes, times and values that differ between runs.
-- For example, "pay.lua:8: n2 paid 1.5" becomes "pay.lua:8: n0 paid 0".
local function identify_failure(failure)
  local first_line = failure.message:match "^[^\n]*"
  local text = first_line:gsub("(:?)%d[%d.]*(:?)", function(before, after)
    local is_line_number = before == ":" and after == ":"
    if not is_line_number then
      return before .. "0" .. after
    end
  end)
  return failure.where .. " " .. text
end

-- Returns the faults that occurred. An interval that has not ended reports no hits, so all of its
-- faults are assumed to have occurred.
local function list_hit_faults(run)
  local is_hit = {}
  local faults = {}
  for _, interval in ipairs(run.intervals) do
    for _, hit in ipairs(interval.hits or {}) do
      is_hit[hit.position] = true
    end
  end
  for position, fault in ipairs(run.faults) do
    local interval = run.intervals[fault.interval or 1]
    local has_ended = interval and interval.hits
    if is_hit[position] or not has_ended then
      table.insert(faults, fault)
    end
  end
  return faults
end

-- Adds a failed run to its group, without the faults that did not occur.
function Search:add_failure(run)
  local key = identify_failure(run.failure)
  if not self.groups[key] then
    self.groups[key] = {}
    table.insert(self.group_list, self.groups[key])
  end
  self.failed_count = self.failed_count + 1
  table.insert(self.groups[key], {
    seed = run.seed,
    faults = list_hit_faults(run),
    failure = run.failure,
    number = self.failed_count,
  })
end

-- Returns the source line that a filter or a fault selects, or nil.
local function describe_line(filter)
  if filter.from then
    return filter.at .. " from " .. filter.from
  end
  return filter.at
end

local function describe_cause(fault)
  return fault.fault .. " " .. (describe_line(fault) or fault.call or fault.mock or "")
end

-- Returns true if the run has a fault of the same kind at the same line for each fault of `other`.
local function has_causes_of(run, other)
  local causes = {}
  for _, fault in ipairs(run.faults) do
    causes[describe_cause(fault)] = true
  end
  for _, fault in ipairs(other.faults) do
    if not causes[describe_cause(fault)] then
      return false
    end
  end
  return true
end

-- Returns a minimal run whose faults are all among the run's, which has then probably found the
-- same bug.
local function find_explanation(run, minimal_runs)
  for _, minimal in ipairs(minimal_runs) do
    if has_causes_of(run, minimal) then
      return minimal
    end
  end
end

local function count_crashes(run)
  local crashes = 0
  for _, fault in ipairs(run.faults) do
    if fault.fault == "crash" then
      crashes = crashes + 1
    end
  end
  return crashes
end

-- Fewer faults are simpler. Among schedules of one length, crashes are the easiest to understand.
local function is_simpler(run, other)
  if #run.faults ~= #other.faults then
    return #run.faults < #other.faults
  end
  return count_crashes(run) > count_crashes(other)
end

-- Inserts a run into a list that has the simplest first, after any that are equally simple.
local function insert_by_complexity(runs, run)
  local position = #runs + 1
  while position > 1 and is_simpler(run, runs[position - 1]) do
    position = position - 1
  end
  table.insert(runs, position, run)
end

-- Returns minimal runs with different causes for a group of runs with the same failure, shortest
-- first. One assertion can detect several bugs, so this continues with the runs that no result so
-- far explains.
function Search:minimize_group(runs)
  table.sort(runs, function(a, b)
    if #a.faults ~= #b.faults then
      return #a.faults < #b.faults
    end
    return a.number < b.number
  end)
  local identity = identify_failure(runs[1].failure)
  local minimal_runs = {}
  local attempts = 0
  local function execute(batch)
    self:execute(batch)
  end
  local function has_same_failure(other)
    return other.failure ~= nil and identify_failure(other.failure) == identity
  end
  for _, run in ipairs(runs) do
    if attempts < ATTEMPTS_MAX and not find_explanation(run, minimal_runs) then
      attempts = attempts + 1
      local minimal = minimize(run, self.driver.report.intervals, execute, has_same_failure)
      if not find_explanation(minimal, minimal_runs) then
        insert_by_complexity(minimal_runs, minimal)
      end
    end
  end
  return minimal_runs
end

-- Returns the shortest run of each distinct failure, shortest first. Its field `others` lists
-- further runs.
function Search:minimize_failures()
  local failures = {}
  local by_assertion = {}
  for i = 1, math.min(#self.group_list, FAILURES_MAX) do
    self.driver.progress(("minimizing failure %d of %d"):format(i, #self.group_list))
    local runs = self:minimize_group(self.group_list[i])
    local run = table.remove(runs, 1)
    -- The messages of one assertion can differ in a name, and thus form several groups, although
    -- they have the same cause. A group is omitted if an earlier one of its assertion explains it.
    local assertion = run.failure.where ~= "" and run.failure.where or identify_failure(run.failure)
    by_assertion[assertion] = by_assertion[assertion] or {}
    if not find_explanation(run, by_assertion[assertion]) then
      run.others = runs
      run.schedule = schedule.format(run.faults)
      table.insert(by_assertion[assertion], run)
      insert_by_complexity(failures, run)
    end
  end
  return failures
end

-- ---- coverage -----------------------------------------------------------------------------------

-- Records which lines of scripts have made calls in a run, which were hit, and how many faults
-- occurred.
function Search:record_coverage(run)
  for _, interval in ipairs(run.intervals) do
    for _, site in ipairs(interval.sites or {}) do
      local line = site.role == "script" and describe_line(site.filter)
      if line and not line:find "^moonkeeper/" and not self.is_line_seen[line] then
        self.is_line_seen[line] = true
        table.insert(self.lines, line)
      end
      if line and site.has_fault then
        self.is_line_hit[line] = true
      end
    end
  end
  for _, fault in ipairs(list_hit_faults(run)) do
    self.faults_count = self.faults_count + 1
    if fault.at then
      self.is_line_hit[describe_line(fault)] = true
    end
  end
end

local function count_of(count, noun)
  return ("%d %s%s"):format(count, noun, count == 1 and "" or "s")
end

function Search:list_missed_lines()
  local missed = {}
  for _, line in ipairs(self.lines) do
    if not self.is_line_hit[line] then
      table.insert(missed, line)
    end
  end
  return missed
end

function Search:describe_lines()
  if #self.lines == 0 then
    return "no app made a call during c:explore"
  end
  local missed = self:list_missed_lines()
  local text = ("faults hit %d of the %s that made calls"):format(
    #self.lines - #missed,
    count_of(#self.lines, "line")
  )
  if #missed == 0 then
    return text
  end
  table.sort(missed)
  return ("%s; not hit: %s%s\nto hit more lines, increase `runs`"):format(
    text,
    table.concat(missed, ", ", 1, math.min(#missed, LINES_SHOWN)),
    #missed > LINES_SHOWN and (" and %d more"):format(#missed - LINES_SHOWN) or ""
  )
end

local function describe_run(seed, faults)
  return ("seed %d and %s"):format(seed, #faults > 0 and schedule.format(faults) or "no faults")
end

function Search:describe_outcome()
  local outcome = "none failed (this is a sample, not a proof)"
  if self.failed_count > 0 then
    outcome = ("%d failed"):format(self.failed_count)
  elseif self.faults_count == 0 then
    outcome = "nothing was tested, because none of the faults was possible"
  end
  return ("explored %s with %s: %s"):format(
    count_of(self.schedules_count, "schedule"),
    count_of(self.faults_count, "fault"),
    outcome
  )
end

function Search:summarize(failures)
  if self.is_interrupted then
    return ("interrupted after %s: %d failed%s\n"):format(
      count_of(self.schedules_count, "schedule"),
      self.failed_count,
      #failures > 0 and "; the faults shown may not be minimal" or ""
    )
  end
  local lines = {}
  for number, failure in ipairs(failures) do
    for _, run in ipairs(failure.others) do
      table.insert(
        lines,
        ("failure %d also occurs with %s"):format(number, describe_run(run.seed, run.faults))
      )
    end
  end
  table.insert(lines, self:describe_outcome())
  table.insert(lines, self:describe_lines())
  if #self.group_list > FAILURES_MAX then
    table.insert(
      lines,
      ("%s not shown; fix these first"):format(
        count_of(#self.group_list - FAILURES_MAX, "further failure")
      )
    )
  end
  if #self.outages == 0 then
    table.insert(lines, "outages were not measured; see c:monitor")
  end
  return table.concat(lines, "\n") .. "\n" .. findings.describe_outages(self.outages)
end

-- Returns why a search in which no run has failed shows nothing about the scripts, or nil.
function Search:find_inconclusive_reason()
  if self.failed_count > 0 or self.is_interrupted then
    return nil
  end
  local has_missed_all = #self.lines > 0 and #self:list_missed_lines() == #self.lines
  for number, interval in ipairs(self.driver.report.intervals) do
    if not interval.allow_inconclusive then
      if self.faults_count == 0 or not self.planner:has_moves(number) then
        return "none of the faults was possible. Permit others in `faults` of c:explore or of the mocks, "
          .. "or let the apps make their calls during `for_ms`"
      elseif has_missed_all then
        return "no fault hit a call of an app. Increase `runs` or `max_faults`, or permit other `faults`"
      end
    end
  end
end

-- ---- the search ---------------------------------------------------------------------------------

-- Executes runs and records their results. The planner learns from the runs that pass. Returns the
-- number of runs that have finished.
function Search:run_batch(runs)
  runs = self:execute(runs)
  for _, run in ipairs(runs) do
    self:record_coverage(run)
    if run.findings then
      local description = describe_run(run.seed, list_hit_faults(run))
      findings.merge_outages(self.outages, run.findings.outages, description)
    end
    if run.failure then
      self:add_failure(run)
    else
      self.planner:learn(run)
    end
  end
  return #runs
end

-- Returns the number of schedules that the search may try.
local function compute_budget(driver)
  local budget = 0
  for _, interval in ipairs(driver.report.intervals) do
    budget = math.max(budget, interval.runs * driver.scale)
  end
  return math.min(budget, driver.runs_max or budget)
end

-- Shows the planner the sites, and returns the first run. All seeds share the budget, so the search
-- uses only about one seed for each batch that it can afford.
function Search:run_without_faults(budget)
  local runs = {}
  for i = 1, math.min(self.driver.seeds, budget // BATCH_RUNS + 1) do
    runs[i] = { seed = self.driver.first_seed + i - 1, faults = {} }
  end
  self:run_batch(runs)
  return runs[1]
end

-- Leaves half of the budget for aiming at what the probes reveal.
function Search:run_probes(faultless_run, budget)
  local probes = list_probes(faultless_run, budget // 2)
  self.schedules_count = self:run_batch(probes)
  self.planner:aim_at_reactions(probes)
end

-- Runs the planner's schedules until the budget is spent, or the planner finds no new schedule.
function Search:run_schedules(budget)
  -- Even a short search has a second batch, which can aim at the error handling that the first has
  -- reached.
  local batch_runs = math.min(BATCH_RUNS, (budget + 1) // 2)
  while self.schedules_count < budget and not self.is_interrupted do
    self.driver.progress(
      ("%d of %d schedules, %d failed"):format(self.schedules_count, budget, self.failed_count)
    )
    local batch = {}
    for _ = 1, math.min(batch_runs, budget - self.schedules_count) do
      batch[#batch + 1] = self.planner:next() -- A nil result adds nothing.
    end
    if #batch == 0 then
      return
    end
    self.schedules_count = self.schedules_count + self:run_batch(batch)
  end
end

--- Explores a test whose runs without faults have passed.
---@param driver search.Driver
---@return string summary
---@return table[] failures { seed, schedule, failure }
---@return string? message Fails the test although no run has failed.
return function(driver)
  local search = setmetatable({
    driver = driver,
    planner = new_planner(),
    schedules_count = 0,
    faults_count = 0,
    failed_count = 0,
    groups = {},
    group_list = {},
    lines = {},
    is_line_seen = {},
    is_line_hit = {},
    outages = {},
  }, Search)
  math.randomseed(driver.first_seed)
  local budget = compute_budget(driver)
  local faultless_run = search:run_without_faults(budget)
  local has_finished = faultless_run.intervals ~= nil
  local has_passed = has_finished and not faultless_run.failure
  if has_passed then
    search:run_probes(faultless_run, budget)
  end
  search:run_schedules(budget)
  local failures = search:minimize_failures()
  local reason = search:find_inconclusive_reason()
  return search:summarize(failures), failures, reason and INCONCLUSIVE:format(reason)
end
