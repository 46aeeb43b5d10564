-- The rule for callbacks: a function that keeps something up to date is called again after an
-- error. If it keeps failing for 10 s, that is an error in `status`, with its line, until it
-- succeeds. To return nil or false and an error is the same as to raise the error.
--
-- The problem belongs to the task that makes the calls and ends with it, so a task serves one
-- callback.
--
-- There are two ways to repeat a call. With periodic(), the caller has its own schedule, as a timer
-- does. A retrier() remembers the failed calls, and tells its caller when to repeat them. The
-- *public text* of an error is what `status` may show without revealing the app's secrets.
local core = require "moonkeeper.core"

-- set_failing(fn, cause, after_ms, for_ms, name, remedy) shows a problem from after_ms until for_ms
-- from now, in place of the previous one of this task. Without arguments, it clears the problem.
local set_failing = core.health.set_failing
local describe_error = core.health.describe_error
local traceback = debug.traceback

local KEY_BYTES_MAX = 80
local LAST_MULTIBYTE_CHARACTER = "[\xC0-\xFF][\x80-\xBF]*$"
-- retry_times(n) returns the pause after n consecutive failures, and the 10 s of the rule above.
local RETRY_MIN_MS, ERROR_AFTER_MS = core.health.retry_times(1)

local callback = { clear = set_failing }

-- A long key must leave room for the error. The cut does not split a UTF-8 character.
local function abbreviate(key)
  if #key <= KEY_BYTES_MAX then
    return key
  end
  return key:sub(1, KEY_BYTES_MAX):gsub(LAST_MULTIBYTE_CHARACTER, "") .. "..."
end

--- Reports that fn keeps failing. The problem appears 10 s after `since_ms` and lasts until
--- clear().
---@param text string Public text of the error, as returned by try().
---@param since_ms integer Time of the first failure.
---@param opts table? `for_ms` is the time from now after which the problem ends by itself. `key` is what
--- the call was for. `name` replaces the line of fn in the subject of the problem, and `remedy`
--- its default remedy.
function callback.report(fn, text, since_ms, opts)
  opts = opts or {}
  local key = opts.key
  local subject = key and (" for %q"):format(abbreviate(key)) or ""
  set_failing(
    fn,
    ("keeps failing%s: %s"):format(subject, text),
    math.max(0, since_ms + ERROR_AFTER_MS - core.now_ms()),
    opts.for_ms,
    opts.name,
    opts.remedy
  )
end

--- Returns the results of fn(...). If they are nil or false and an error other than `conflict` or
--- `exists`, raises the error instead.
function callback.call(fn, ...)
  return core.check_results(fn(...))
end

--- Like call(), for the check of a setting, which returns a problem. There, false means that the
--- value is valid, whatever follows it.
function callback.call_check(fn, ...)
  local problem, err = fn(...)
  if problem == false then
    return nil
  end
  return (core.check_results(problem, err))
end

--- Calls fn(...) like mk.task.try. Returns true and the first two results, or else false, the
--- error, its public text with the line, and a traceback.
function callback.try(fn, ...)
  local text = nil
  local trace = ""
  local ok, result, second = xpcall(fn, function(err)
    text = describe_error(err)
    -- No message; omits this handler and the function that raised the error.
    trace = traceback(nil, 3)
    return err
  end, ...)
  if ok then
    return true, result, second
  end
  core.check() -- A cancellation is not a failure.
  -- Lua calls no message handler for a memory error, so the text may be missing.
  return false, result, text or describe_error(result), trace
end

--- Calls fn(...) like pcall, for a callback whose error is only an ordinary failure. A scenario
--- still sees the error, and fails if it is a programming error.
function callback.call_observed(where, fn, ...)
  return xpcall(fn, function(err)
    core.observe_failure(where, err, traceback(nil, 3))
    return err
  end, ...)
end

-- ---- periodic calls -----------------------------------------------------------------------------

--- Returns a function that calls fn once, in a new task, waits for it, and returns true if it has
--- succeeded. The caller decides when to repeat the call. An error is therefore reported only when
--- a call fails at least 10 s after the first failure.
---
--- Without hang_ms, a call may run forever, so a long call must count as a success. Suppose that
--- calls fail after 1 s each. If a later call is still running after 11 s, it has evidently passed
--- the point of failure, and the problem ends. If that call fails after all, it counts as a first
--- failure.
---@param where string Label for error reports.
---@param fn function The function whose line is reported.
---@param hang_ms integer? Time after which a call that has not returned is reported.
---@param wrapper function? Function to call in place of fn.
function callback.periodic(where, fn, hang_ms, wrapper)
  local since_ms -- time of the first of the consecutive failures
  -- duration after which a call counts as a success: 10 s more than the last failed one
  local recovery_ms
  local text -- text of the error, while it is reported
  return function()
    -- This task cannot act while it waits for the call, so it schedules the end or start of a
    -- problem now.
    if text then
      callback.report(fn, text, since_ms, { for_ms = recovery_ms })
    elseif hang_ms then
      set_failing(fn, "has not returned", hang_ms)
    end
    local start_ms = core.now_ms()
    local call = core.spawn_named(where, callback.call, wrapper or fn)
    core.wait_task(call)
    local now_ms = core.now_ms()
    local has_failed = core.failed(call)
    callback.clear()
    local had_recovered = recovery_ms and now_ms - start_ms >= recovery_ms
    if not has_failed or had_recovered then
      since_ms = nil
      text = nil
    end
    if not has_failed then
      return true
    end
    local _, err = call:join()
    since_ms = since_ms or now_ms
    if not hang_ms then
      recovery_ms = now_ms - start_ms + ERROR_AFTER_MS
    end
    if now_ms - since_ms >= ERROR_AFTER_MS then
      text = describe_error(err, call)
      callback.report(fn, text, since_ms)
    end
    return false
  end
end

-- ---- calls with backoff -------------------------------------------------------------------------

--- The consecutive failed calls for one key, which names what the calls are for. The failure is
--- *resolved* when a call succeeds or the key is forgotten.
---@class callback.Failure
---@field key string|false False if the calls have no particular subject.
---@field args table? Packed arguments of the last call, or nil once the failure is resolved.
---@field count integer Number of failed calls.
---@field text string Public text of the last error.
---@field since_ms integer Start of the first call.
---@field due_ms integer Earliest time of the next call.

--- Any number of keys can fail, so retry() does not search all failures each time. It makes
--- *passes* over the list, and each call of retry() continues the current pass.
---@class callback.Retrier
---@field where string
---@field fn function
---@field wrapper function? Function to call in place of fn.
---@field set_due function|false If set, the caller reports problems itself, from the time that this receives.
---@field failed table<string|false, callback.Failure> Unresolved failures, by key.
---@field list callback.Failure[] Failures, oldest first. Resolved ones remain until a pass ends.
---@field oldest integer Position in the list before which all failures are resolved.
---@field due_ms integer|false Start of the current or the next pass.
---@field cursor integer Position at which the pass continues.
---@field last integer? Position at which the current pass ends.
local Retrier = {}
Retrier.__index = Retrier

function Retrier.__close()
  callback.clear()
end

---@param failure callback.Failure
local function is_resolved(failure)
  return failure.args == nil
end

-- Reports the oldest unresolved failure. If there is none, clears the problem and returns false.
---@param self callback.Retrier
local function report_oldest(self)
  local list = self.list
  while list[self.oldest] and is_resolved(list[self.oldest]) do
    self.oldest = self.oldest + 1
  end
  local failure = list[self.oldest]
  if not failure then
    if self.set_due then
      self.set_due(nil)
    else
      callback.clear()
    end
    return false
  end
  if self.set_due then
    self.set_due(failure.since_ms + ERROR_AFTER_MS)
  else
    callback.report(self.fn, failure.text, failure.since_ms, { key = failure.key })
  end
  return true
end

-- Schedules a report for the case that the next call does not return in time.
---@param self callback.Retrier
local function report_hang(self)
  if self.set_due then
    self.set_due(core.now_ms() + ERROR_AFTER_MS)
  else
    set_failing(self.fn, "has not returned", ERROR_AFTER_MS)
  end
end

-- Records a failed call with its packed arguments, and schedules its repetition.
---@param self callback.Retrier
local function record_failure(self, key, args, text, start_ms)
  local failure = self.failed[key]
  if not failure then
    failure = { key = key, count = 0, since_ms = start_ms }
    self.failed[key] = failure
    self.list[#self.list + 1] = failure
  end
  failure.args = args
  failure.count = failure.count + 1
  failure.text = text
  failure.due_ms = core.now_ms() + core.health.retry_times(failure.count)
  self.due_ms = math.min(self.due_ms or math.huge, failure.due_ms)
end

--- Gives up on the failed call for a key, if there is one.
function Retrier:forget(key)
  if self.failed[key] then
    self.failed[key].args = nil
    self.failed[key] = nil
  end
  report_oldest(self)
end

--- Calls fn(...) in the current task, in place of any failed call for the same key.
function Retrier:call(key, ...)
  local start_ms = core.now_ms()
  -- A task has only one problem, and an existing failure takes precedence over a possible hang.
  local has_no_failures = self.oldest > #self.list
  if has_no_failures or not report_oldest(self) then
    report_hang(self)
  end
  -- The call also fails if a task that it starts has an uncaught error. call_failed() detects such
  -- errors since begin_call().
  core.begin_call(key)
  local ok, err, text, trace = callback.try(callback.call, self.wrapper or self.fn, ...)
  if ok and not core.call_failed() then
    if has_no_failures and not self.set_due then
      return set_failing() -- This is all that forget() would do.
    end
    return self:forget(key)
  end
  if ok then
    text = "one of its tasks has failed" -- That task has already reported its error.
  elseif not self.set_due then
    if key then
      trace = ("in the call for %q\n%s"):format(key, trace)
    end
    core.report_error(self.where, err, trace)
  end
  record_failure(self, key, table.pack(...), text, start_ms)
  report_oldest(self)
end

-- Drops the resolved failures, and schedules the next pass. Each pass visits the whole list, so
-- passes are at least RETRY_MIN_MS apart even if the failures are due at many different times.
---@param self callback.Retrier
local function end_pass(self)
  local list = {}
  local due_ms = nil
  for _, failure in ipairs(self.list) do
    if not is_resolved(failure) then
      list[#list + 1] = failure
      due_ms = math.min(due_ms or math.huge, failure.due_ms)
    end
  end
  self.list = list
  self.oldest = 1
  self.cursor = 1
  self.last = nil
  if due_ms then
    due_ms = math.max(due_ms, core.now_ms() + RETRY_MIN_MS)
  end
  self.due_ms = due_ms or false
end

--- Repeats at most one failed call. Returns the time in ms until retry() is due again, or nil for
--- never.
function Retrier:retry()
  if not self.due_ms then
    return nil
  end
  local now_ms = core.now_ms()
  if now_ms >= self.due_ms then
    self.last = self.last or #self.list -- New failures must not prolong the pass.
    for i = self.cursor, self.last do
      local failure = self.list[i]
      if not is_resolved(failure) and now_ms >= failure.due_ms then
        self.cursor = i + 1
        self:call(failure.key, table.unpack(failure.args, 1, failure.args.n))
        return 0 -- The pass is not finished, so retry() is due again at once.
      end
    end
    end_pass(self)
  end
  if not self.due_ms then
    return nil
  end
  return self.due_ms - now_ms
end

--- Returns a closable object that calls fn, and repeats the last call for each key with the backoff
--- of hooks until it succeeds. A key is a string or false. A call that takes 10 s is reported, but
--- not canceled.
---@param where string Label for error reports.
---@param set_due fun(due_ms: integer?)? Replaces the default reports, for failures that are not the
--- script's fault. Receives the time from which the caller should report a problem, or nil for no
--- problem.
---@param wrapper function? Function to call in place of fn.
function callback.retrier(where, fn, set_due, wrapper)
  return setmetatable({
    where = where,
    fn = fn,
    wrapper = wrapper,
    set_due = set_due or false, -- Unlike nil, false is found without a look at the metatable.
    due_ms = false,
    failed = {},
    list = {},
    oldest = 1,
    cursor = 1,
  }, Retrier)
end

return callback
