-- mk.health: problems that an app reports, directly or through a periodic check.
--
-- A monitor calls a check function, which returns problems by key. Each result replaces the
-- previous one. A problem with `after_ms` is reported only when it has lasted that long. Built-in
-- modules and bundled scripts can set `unstable_code` to "no_standby" or "work_at_risk", which
-- replaces the code app_report.
--
-- Built-in modules set `is_inferred` for a problem that they derive from the replicated state. On a
-- node that does not apply the log, that state is out of date. Such a node raises no new inferred
-- problem, and keeps its existing ones.
local add_pending_check = require "moonkeeper.util.pending_checks"
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"
local task = require "moonkeeper.api.task"
local trial = require "moonkeeper.api.health.trial"
local watch = require "moonkeeper.api.watch"

local INTERVAL_MS = 5000
local HANG_MS = 30000 -- Without a quorum, a correct check can wait for several timeouts.
-- check interval while a problem has after_ms set or the check result is unknown
local RECHECK_MS = 1000
local BARRIER_MS = 1000
local COALESCE_MS = 200 -- delay for coalescing a burst of changes into one check
local REPORTED_MAX = 255 -- An app can have 256 problems, and the last is needed for the summary.
local SUMMARY_KEY = "(more)"
local SUMMARY_EXAMPLES = 3

local health = {
  report = core.health.report,
  clear = core.health.clear,
  trial = trial.find,
  on_trial_end = trial.on_end,
}

-- Status fields -----------------------------------------------------------------------------------

-- These fields of an app's status belong to the runtime.
local RESERVED_FIELDS = {
  "anonymous_errors",
  "app",
  "drain",
  "error",
  "errors",
  "generation",
  "hash",
  "is_stopping",
  "kind",
  "memory_bytes",
  "path",
  "pending_checks",
  "reload_error",
  "singletons",
  "state",
  "tasks",
  "tasks_killed",
  "unlisted_work",
  "version",
}

local FIELD_NAME_BYTES_MAX = 31
local FIELDS_MAX = 8
local FIELD_BYTES_MAX = 256 << 10
local published = {} -- names of the fields

-- Sets a field of the app's entry in the node status, until the app has stopped.
function health.publish(field, value)
  local is_valid_name = type(field) == "string"
    and #field <= FIELD_NAME_BYTES_MAX
    and field:find "^%l[%l%d_]*$"
  if not is_valid_name or type(value) ~= "table" then
    local text = "publish(field, value) takes a snake_case name of at most %d bytes and a table"
    error(text:format(FIELD_NAME_BYTES_MAX), 2)
  end
  if names.is_one_of(field, RESERVED_FIELDS) then
    error(("the field %s is reserved"):format(field), 2)
  end
  -- The status encloses the value in further tables. Doing so here rejects a value that is nested
  -- too deeply.
  if #core.msgpack.encode { { { { value } } } } > FIELD_BYTES_MAX then
    error(("the value exceeds %d KiB"):format(FIELD_BYTES_MAX >> 10), 2)
  end
  if not names.is_one_of(field, published) then
    if #published == FIELDS_MAX then
      error(("an app can publish at most %d fields"):format(FIELDS_MAX), 2)
    end
    published[#published + 1] = field
  end
  core.publish_status(field, value)
end

-- Monitors ----------------------------------------------------------------------------------------

---@class health.Monitor
---@field changed table Event that causes an early check.
---@field since_ms table<string, integer> Time at which each problem of the last check first appeared.
---@field reported table<string, table> Problems that are being reported, by key.
---@field first_check pending_checks.Check
---@field was_behind boolean? True if the last barrier has failed; see confirm_state().
local Monitor = {}
Monitor.__index = Monitor
Monitor.__name = "monitor"

function Monitor:wake()
  self.changed:set()
end

-- Records when each problem first appeared, and forgets the absent ones. Returns the keys of the
-- *due* problems, which have lasted for after_ms or are already reported, and whether any problem
-- has after_ms set.
---@param self health.Monitor
local function track_due(self, problems)
  local now_ms = core.now_ms()
  local since_ms = {}
  local due = {}
  local has_delay = false
  for key, problem in pairs(problems) do
    since_ms[key] = self.since_ms[key] or now_ms
    if problem.after_ms ~= nil then
      has_delay = true
    end
    local is_due = now_ms - since_ms[key] >= (problem.after_ms or 0)
    if is_due or self.reported[key] then
      due[#due + 1] = key
    end
  end
  self.since_ms = since_ms
  return due, has_delay
end

-- Puts the reported problems first, because a problem that is displaced would appear to be
-- resolved. Errors precede warnings, and the keys decide the rest, so that all nodes tend to report
-- the same problems.
---@param self health.Monitor
local function prioritize(self, keys, problems)
  local reported = {}
  local errors = {}
  local warnings = {}
  table.sort(keys)
  for _, key in ipairs(keys) do
    local group = errors
    if self.reported[key] then
      group = reported
    elseif problems[key].severity == "warning" then
      group = warnings
    end
    group[#group + 1] = key
  end
  local ordered = {}
  for _, group in ipairs { reported, errors, warnings } do
    table.move(group, 1, #group, #ordered + 1, ordered)
  end
  return ordered
end

-- Returns one problem that stands for those after the first REPORTED_MAX.
local function summarize_rest(keys, problems)
  local examples = {}
  local severity = "warning"
  for i = REPORTED_MAX + 1, #keys do
    local problem = problems[keys[i]]
    if problem.severity ~= "warning" then
      severity = "error"
    end
    if #examples < SUMMARY_EXAMPLES then
      examples[#examples + 1] = problem.cause
    end
  end
  return {
    severity = severity,
    remedy = problems[keys[REPORTED_MAX + 1]].remedy,
    cause = ("%d more problems are not listed, such as: %s"):format(
      #keys - REPORTED_MAX,
      table.concat(examples, "; ")
    ),
  }
end

-- Waits for a barrier, which succeeds only if the node applies the log. Returns true if it
-- succeeds, and the previous one did not fail. If the node has only just caught up, the check has
-- still seen the old state.
---@param self health.Monitor
local function confirm_state(self)
  local was_behind = self.was_behind
  self.was_behind = not core.request("barrier", BARRIER_MS)
  return not self.was_behind and not was_behind
end

-- An inferred problem that is new, or has a new severity, may result from an outdated state. Unless
-- the state is confirmed, this function replaces each such entry of `problems` with its previous
-- report, or removes it if there is none. Returns true if it has done so.
---@param self health.Monitor
local function revert_unconfirmed(self, problems)
  local new = {}
  for _, key in ipairs((track_due(self, problems))) do
    local reported = self.reported[key]
    local is_new = not reported or reported.severity ~= problems[key].severity
    if is_new and problems[key].is_inferred then
      new[#new + 1] = key
    end
  end
  if not new[1] or confirm_state(self) then
    return false
  end
  for _, key in ipairs(new) do
    problems[key] = self.reported[key]
  end
  return true
end

-- Replaces the reported problems. Returns whether the check must be repeated soon, and whether all
-- of its problems are confirmed.
---@param self health.Monitor
local function replace_problems(self, problems)
  local is_unconfirmed = revert_unconfirmed(self, problems)
  local keys, has_delay = track_due(self, problems) -- Some problems may just have been reverted.
  local selected = {}
  if #keys > REPORTED_MAX then
    keys = prioritize(self, keys, problems)
    selected[SUMMARY_KEY] = summarize_rest(keys, problems)
  end
  for i = 1, math.min(#keys, REPORTED_MAX) do
    selected[keys[i]] = problems[keys[i]]
  end
  -- The resolved problems are cleared first, because they count toward the app's limit.
  for key in pairs(self.reported) do
    if not selected[key] then
      health.clear(key)
    end
  end
  self.reported = selected
  for key, problem in pairs(selected) do
    health.report(
      key,
      { severity = problem.severity, cause = problem.cause, remedy = problem.remedy },
      problem.unstable_code
    )
  end
  return has_delay or is_unconfirmed, not is_unconfirmed
end

-- Runs the check after each interval or wake(). `work_id` identifies the exclusive work, if any,
-- that has created the monitor; see src/script/tasks/exclusive.h.
---@param self health.Monitor
local function check_loop(self, check, interval_ms, work_id)
  core.set_work_id(work_id)
  local first <close> = self.first_check
  local wait_ms
  local has_result = false
  -- call() runs the function below in a new task, and waits for it. If that keeps failing or takes
  -- HANG_MS, a problem is reported with the source line of `check`.
  local call = callback.periodic("health monitor", check, HANG_MS, function()
    local problems = callback.call(check)
    local must_recheck = true -- A check that returns nil could not determine the problems.
    if problems then
      must_recheck, has_result = replace_problems(self, problems)
    end
    if must_recheck then
      wait_ms = math.min(wait_ms, RECHECK_MS)
    end
  end)
  while true do
    wait_ms = interval_ms
    self.changed:clear()
    call()
    first:update(has_result)
    if self.changed:wait(wait_ms) then
      task.sleep(COALESCE_MS)
    end
  end
end

-- Causes an early check whenever a key under the prefix changes.
---@param self health.Monitor
local function watch_loop(self, prefix)
  while true do
    pcall(function() -- The periodic check covers any changes that a failed watch misses.
      for _ in watch(prefix) do
        self:wake()
      end
    end)
    task.sleep(RECHECK_MS)
  end
end

-- Calls the check function periodically and replaces the reported problems with the problems that
-- the function returns.
function health.monitor(check, opts)
  if type(check) ~= "function" then
    error("monitor(check, opts): check must be a function", 2)
  end
  opts = opts or {}
  names.check_options(opts, { interval_ms = "number", prefix = "string" }, 2)
  if opts.interval_ms and opts.interval_ms <= 0 then
    error("interval_ms must be positive", 2)
  end
  local self = setmetatable({ changed = task.event(), since_ms = {}, reported = {} }, Monitor)
  -- The app counts as running before the tasks of its main chunk start.
  local line = core.locate(check)
  self.first_check = add_pending_check(line and "the monitor at " .. line or "a built-in monitor")
  core.spawn_shared(check_loop, self, check, opts.interval_ms or INTERVAL_MS, core.work_id(check))
  if opts.prefix then
    core.spawn_shared(watch_loop, self, opts.prefix)
  end
  return self
end

-- Returns { ready, has_leader, is_stale, problems }, or nil and an error.
function health.status()
  return core.request("health")
end

return health
