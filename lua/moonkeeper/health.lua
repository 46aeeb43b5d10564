-- mk.health: problems that an application reports, directly or through a periodic check.
local callback = require "moonkeeper.callback"
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local task = require "moonkeeper.task"
local trial = require "moonkeeper.apps.trial"
local watch = require "moonkeeper.watch"

local INTERVAL_MS = 5000
local HANG_MS = 30000 -- Without a quorum, a correct check can wait for several timeouts.
local RECHECK_MS = 1000 -- check interval while a problem has after_ms set or the check result is unknown
local COALESCE_MS = 200 -- delay for coalescing a burst of changes into one check
local REPORTED_MAX = 255 -- An app can have 256 problems, and the last is needed for the summary.
local SUMMARY_KEY, SUMMARY_EXAMPLES = "(more)", 3

local health = {
  report = core.health.report,
  clear = core.health.clear,
  trial = trial.find,
  on_trial_end = trial.on_end,
}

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
  "reload_error",
  "singletons",
  "state",
  "tasks",
  "tasks_killed",
  "version",
}

local FIELDS_MAX, FIELD_BYTES_MAX = 8, 256 << 10
local published = {} -- names of the fields

-- Sets a field of the app's entry in the node status, until the app has stopped.
function health.publish(field, value)
  if
    type(field) ~= "string"
    or #field > 31
    or not field:find "^%l[%l%d_]*$"
    or type(value) ~= "table"
  then
    error("publish(field, value) takes a snake_case name of at most 31 bytes and a table", 2)
  end
  if names.is_one_of(field, RESERVED_FIELDS) then
    error(("the field %s is reserved"):format(field), 2)
  end
  -- The status encloses the value in further tables, and must remain readable.
  if #core.msgpack.encode { { { { value } } } } > FIELD_BYTES_MAX then
    error("the value exceeds 256 KiB", 2)
  end
  if not names.is_one_of(field, published) then
    if #published == FIELDS_MAX then
      error(("an app can publish at most %d fields"):format(FIELDS_MAX), 2)
    end
    published[#published + 1] = field
  end
  core.publish_status(field, value)
end

local Monitor = {}
Monitor.__index = Monitor
Monitor.__name = "monitor"

function Monitor:wake()
  self.changed:set()
end

-- Returns the keys of the problems that have persisted long enough, and whether any problem has after_ms set.
local function find_due(self, problems)
  local now_ms, since_ms, due, has_delay = core.now_ms(), {}, {}, false
  for key, problem in pairs(problems) do
    since_ms[key] = self.since_ms[key] or now_ms
    has_delay = has_delay or problem.after_ms ~= nil
    local is_due = now_ms - since_ms[key] >= (problem.after_ms or 0)
    if is_due or self.reported[key] then
      due[#due + 1] = key
    end
  end
  self.since_ms = since_ms
  return due, has_delay
end

-- Puts the reported problems first, because a problem that is displaced would appear to be resolved. Errors
-- precede warnings, and the keys decide the rest, so that all nodes tend to report the same problems.
local function prioritize(self, keys, problems)
  local reported, errors, warnings = {}, {}, {}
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
  table.move(warnings, 1, #warnings, #errors + 1, errors)
  return table.move(errors, 1, #errors, #reported + 1, reported)
end

-- Returns one problem that stands for those after the first REPORTED_MAX.
local function summarize_rest(keys, problems)
  local examples, severity = {}, "warning"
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

-- Replaces the reported problems. Returns true if any problem has after_ms set.
local function publish(self, problems)
  local keys, has_delay = find_due(self, problems)
  local selected = {}
  if #keys > REPORTED_MAX then
    keys = prioritize(self, keys, problems)
    selected[SUMMARY_KEY] = summarize_rest(keys, problems)
  end
  for i = 1, math.min(#keys, REPORTED_MAX) do
    selected[keys[i]] = problems[keys[i]]
  end
  for key in pairs(self.reported) do
    if not selected[key] then
      health.clear(key)
    end
  end
  self.reported = selected
  for key, problem in pairs(selected) do
    health.report(
      key,
      { severity = problem.severity, cause = problem.cause, remedy = problem.remedy }
    )
  end
  return has_delay
end

local function check_loop(self, check, interval_ms)
  local wait_ms
  local call = callback.periodic("health monitor", check, HANG_MS, function()
    local problems = callback.call(check)
    if not problems or publish(self, problems) then
      wait_ms = math.min(wait_ms, RECHECK_MS)
    end
  end)
  while true do
    wait_ms = interval_ms
    self.changed:clear()
    call()
    if self.changed:wait(wait_ms) then
      task.sleep(COALESCE_MS)
    end
  end
end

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

-- Calls the check function periodically and replaces the reported problems with the problems that the
-- function returns.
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
  core.spawn_shared(check_loop, self, check, opts.interval_ms or INTERVAL_MS)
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
