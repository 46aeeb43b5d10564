-- The rule for callbacks: a function that keeps something up to date is called again after an error. If it
-- keeps failing for 10 s, that is an error in `status`, with its line, until it succeeds. To return nil and
-- an error is the same as to raise the error.
--
-- The problem belongs to the task that makes the calls and ends with it, so a task serves one callback.
local core = require "moonkeeper.core"

local set_failing, describe_error = core.health.set_failing, core.health.describe_error
local traceback = debug.traceback

local KEY_BYTES_MAX = 80
local RETRY_MIN_MS, ERROR_AFTER_MS = core.health.retry_times(1)

local callback = { clear = set_failing }

-- A long key must leave room for the error. The cut does not split a UTF-8 character.
local function abbreviate(key)
  if #key <= KEY_BYTES_MAX then
    return key
  end
  return key:sub(1, KEY_BYTES_MAX):gsub("[\xC0-\xFF][\x80-\xBF]*$", "") .. "..."
end

--- Reports, until clear(), that fn has been failing since a time. `text` is from describe_error().
function callback.report(fn, text, since_ms, for_ms, key)
  local subject = key and (" for %q"):format(abbreviate(key)) or ""
  set_failing(
    fn,
    ("keeps failing%s: %s"):format(subject, text),
    math.max(0, since_ms + ERROR_AFTER_MS - core.now_ms()),
    for_ms
  )
end

--- Returns the results of fn(...). If they are nil and an error other than `conflict` or `exists`, raises the
--- error instead.
function callback.call(fn, ...)
  return core.check_results(fn(...))
end

--- Calls fn(...) like mk.task.try. Returns true and the first two results, or else false, the error, its
--- public text with the line, and a traceback.
function callback.try(fn, ...)
  local text, trace = nil, ""
  local ok, result, second = xpcall(fn, function(err)
    text, trace = describe_error(err), traceback(nil, 3)
    return err
  end, ...)
  if ok then
    return true, result, second
  end
  core.check() -- A cancellation is not a failure.
  return false, result, text or describe_error(result), trace -- Lua calls no handler for a lack of memory.
end

-- ---- periodic calls ------------------------------------------------------------------------------

--- Returns a function that calls run() in a new task and waits for it. The caller decides when to repeat
--- that, so only a further failure shows that an error has lasted.
---@param where string Label for error reports.
---@param fn function The function whose line is reported, and the default for `run`.
---@param hang_ms integer? Time after which a call is reported. By default, calls may run forever, and one
--- that has run 10 s longer than the last failed one counts as a success.
function callback.periodic(where, fn, hang_ms, run)
  local since_ms, recovery_ms, text -- `text` is set while the error is reported.
  return function()
    if text then
      callback.report(fn, text, since_ms, recovery_ms)
    elseif hang_ms then
      set_failing(fn, "has not returned", hang_ms)
    end
    local start_ms, call = core.now_ms(), core.spawn_named(where, callback.call, run or fn)
    core.wait_task(call)
    local now_ms, has_failed = core.now_ms(), core.failed(call)
    callback.clear()
    if not has_failed or recovery_ms and now_ms - start_ms >= recovery_ms then
      since_ms, text = nil, nil
    end
    if not has_failed then
      return
    end
    local _, err = call:join() -- Otherwise, the call would be reported as a task that has died.
    since_ms = since_ms or now_ms
    if not hang_ms then
      recovery_ms = now_ms - start_ms + ERROR_AFTER_MS
    end
    if now_ms - since_ms >= ERROR_AFTER_MS then
      text = describe_error(err, call)
      callback.report(fn, text, since_ms)
    end
  end
end

-- ---- calls with backoff --------------------------------------------------------------------------

-- `failed` has { key, args, count, text, since_ms, due_ms } for each key whose last call has failed. `list`
-- has the same records from the position `oldest` on, in the order of their first failures, mixed with
-- resolved ones, which have no `args`. Any number of keys can fail, so retry() does not search the list each
-- time. It makes passes, which start at `due_ms` and run from `cursor` to `last`.
local Retrier = {}
Retrier.__index = Retrier

function Retrier.__close()
  callback.clear()
end

-- Reports the oldest failure. Returns false if there is none.
local function report_oldest(self)
  local list = self.list
  while list[self.oldest] and not list[self.oldest].args do
    self.oldest = self.oldest + 1
  end
  local failure = list[self.oldest]
  if self.set_due then
    self.set_due(failure and failure.since_ms + ERROR_AFTER_MS)
  elseif failure then
    callback.report(self.fn, failure.text, failure.since_ms, nil, failure.key)
  else
    callback.clear()
  end
  return failure ~= nil
end

local function report_hang(self)
  if self.set_due then
    self.set_due(core.now_ms() + ERROR_AFTER_MS)
  else
    set_failing(self.fn, "has not returned", ERROR_AFTER_MS)
  end
end

--- Gives up on the failed call for a key, if there is one.
function Retrier:forget(key)
  if self.failed[key] then
    self.failed[key].args, self.failed[key] = nil, nil
  end
  report_oldest(self)
end

--- Calls fn(...) in the current task, in place of any failed call for the same key.
function Retrier:call(key, ...)
  local start_ms = core.now_ms()
  if not report_oldest(self) then
    report_hang(self)
  end
  local ok, err, text, trace = callback.try(callback.call, self.fn, ...)
  if ok then
    return self:forget(key)
  end
  if not self.set_due then
    core.report_error(
      self.where,
      err,
      key and ("in the call for %q\n%s"):format(key, trace) or trace
    )
  end
  local failure = self.failed[key]
  if not failure then
    failure = { key = key, count = 0, since_ms = start_ms }
    self.failed[key], self.list[#self.list + 1] = failure, failure
  end
  failure.args, failure.count, failure.text = table.pack(...), failure.count + 1, text
  failure.due_ms = core.now_ms() + core.health.retry_times(failure.count)
  self.due_ms = math.min(self.due_ms or math.huge, failure.due_ms)
  report_oldest(self)
end

-- Drops the resolved records, and schedules the next pass.
local function end_pass(self)
  local list, due_ms = {}, nil
  for _, failure in ipairs(self.list) do
    if failure.args then
      list[#list + 1], due_ms = failure, math.min(due_ms or math.huge, failure.due_ms)
    end
  end
  self.list, self.oldest, self.cursor, self.last = list, 1, 1, nil
  self.due_ms = due_ms and math.max(due_ms, core.now_ms() + RETRY_MIN_MS)
end

--- Repeats at most one failed call. Returns the time in ms until retry() is due again, or nil for never.
function Retrier:retry()
  local now_ms = core.now_ms()
  if self.due_ms and now_ms >= self.due_ms then
    self.last = self.last or #self.list -- New failures must not prolong the pass.
    for i = self.cursor, self.last do
      local failure = self.list[i]
      if failure.args and now_ms >= failure.due_ms then
        self.cursor = i + 1
        self:call(failure.key, table.unpack(failure.args, 1, failure.args.n))
        return 0
      end
    end
    end_pass(self)
  end
  return self.due_ms and self.due_ms - now_ms
end

--- Returns a closable object that calls fn, and repeats the last call for each key with the backoff of hooks
--- until it succeeds. A key is a string or false. A call that takes 10 s is reported, but not canceled.
---@param where string Label for error reports.
---@param set_due fun(due_ms: integer?)? For a caller that words its own problem, because a failure is no
--- fault of the script. Receives the time from which to report it, or nil once fn has succeeded.
function callback.retrier(where, fn, set_due)
  return setmetatable(
    { where = where, fn = fn, set_due = set_due, failed = {}, list = {}, oldest = 1, cursor = 1 },
    Retrier
  )
end

return callback
