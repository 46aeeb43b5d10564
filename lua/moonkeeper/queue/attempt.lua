-- Executes one attempt of a run: a program or a Lua function.
--
-- The work runs in a child of the attempt's task, so that it can be canceled or killed without
-- losing the result. The result exists only after everything that the work started has finished.
--
-- An attempt has these states, of which it can skip any but the last:
--
--   claimed     Nothing has run. If the attempt is stopped now, its run returns to the queue as
--               "unstarted".
--   spawning    `is_spawning`: the program is being started, which can include a wait for a process
--               slot.
--   running     `started_ms` is set.
--   ending      `ending` is set, and the work is stopping.
--   concluded   `result` is set and has been passed to the executor.
--
-- An ending is the reason why an attempt ends, such as { outcome = "timeout", error = ... }. It has
-- `is_planned` if the node or the app is stopping in good order. README.md defines the other terms.
local Retry = require "moonkeeper.util.retry_request"
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local exec = require "moonkeeper.api.exec"
local fence = require "moonkeeper.api.lease.fence"
local own_lease = require "moonkeeper.queue.own_lease"
local printed_secrets = require "moonkeeper.api.exec.printed_secrets"
local program = require "moonkeeper.work.program"
local verdicts = require "moonkeeper.queue.verdicts"

local DEFAULT_NICE = 10 -- keeps busy programs from delaying the node's heartbeats and renewals
local SLOT_MS = 3000 -- time to wait for a process slot before returning the run to the queue
local RESULT_BYTES_MAX = 65536
local ERROR_BYTES_MAX = 2048
-- tables around a result in a message, each of which is encoded in one byte here
local ENCLOSING_TABLES = 5
local LAST_MULTIBYTE_CHARACTER = "[\xC0-\xFF][\x80-\xBF]*$"

---@class queue.Attempt: own_lease.Fields
---@field number integer Identifies the attempt within this app.
---@field executor queue.Executor
---@field session queue.Session Holds the lease of the attempt.
---@field class queue.Class The group of ready runs from which the run was claimed.
---@field options table Options of the queue at the time of the claim.
---@field definition table Definition of the kind at that time.
---@field work mk.Task? The child task that runs the program or function.
---@field process mk.Process?
---@field log queue.Log? Receives the output of the process.
---@field is_spawning boolean?
---@field is_starved boolean? Whether the attempt has given up waiting for a process slot.
---@field run table The claim: { id, kind, attempt, token, slot, timeout_ms, has_input, is_kind_new }.
---@field started_ms integer? Set from the moment at which the work may have had an effect.
---@field ending table? The first reason to end the attempt, as the fields of its result.
---@field pending_success table? The ending of a function that has returned, if its task succeeds too.
---@field own_failure table? The ending with which the function has returned or raised an error.
---@field has_verdict boolean? Whether the function has called run:postpone or run:fail.
---@field result table? The argument for the state machine.
local Attempt = {}
Attempt.__index = Attempt

local last_number = 0 -- Unlike addresses, numbers give attempts a reproducible order.
-- The set of the tasks that are calling the function of an exclusive cron job.
local exclusive_jobs = setmetatable({}, { __mode = "k" })

--- Returns true within the function of an exclusive cron job, and nil elsewhere. The runs that such
--- a function submits are exclusive by default.
function Attempt.is_in_exclusive_job()
  return next(exclusive_jobs) and core.lookup_inherited(exclusive_jobs)
end

---@param claim queue.Claim
function Attempt.new(executor, claim, run)
  last_number = last_number + 1
  return setmetatable({
    executor = executor,
    options = executor.queue.options,
    run = run,
    class = claim.class,
    definition = claim.definition,
    session = claim.session,
    number = last_number,
  }, Attempt)
end

-- Returns the name of the run for messages, such as "task 17".
---@param self queue.Attempt
local function describe_run(self)
  return self.executor.queue.hooks.describe(self.run)
end

--- Returns the text of an error in a form that may be replicated.
function Attempt:describe_error(err)
  local text = core.public_error(describe_run(self), err)
  if #text <= ERROR_BYTES_MAX then
    return text
  end
  -- The cut may have split the last character.
  return text:sub(1, ERROR_BYTES_MAX):gsub(LAST_MULTIBYTE_CHARACTER, "") .. " [truncated]"
end

--- Stops the work. The attempt gets this ending, unless it has already ended for another reason.
function Attempt:stop(ending)
  self.ending = self.ending or ending
  -- Work that waits for a process slot is not canceled. It sees the ending and gives up by itself,
  -- which makes it certain that no program has started.
  if self.work and not self.is_spawning then
    self.work:cancel(ending.error or "the run was canceled")
  end
end

--- Returns true if the attempt is being stopped because a lease could not be renewed.
function Attempt:is_lost()
  if self.lease and self.lease:is_lost() then
    return true
  end
  return self.session:is_lost()
end

-- Returns true if a lost lease or a planned stop may be the cause of a failure.
---@param self queue.Attempt
local function is_interrupted(self)
  return self:is_lost() or core.outcome(self.work) == "interrupted"
end

--- Stops the work at its own request, and raises the cancellation if the caller is part of it. If
--- the attempt is being stopped already, the request is probably a reaction to that, as in
--- `if not pcall(send) then run:fail(...) end`. It then only rules out a success.
function Attempt:end_with(verdict)
  self.has_verdict = true
  if core.is_canceled(self.work) or is_interrupted(self) then
    verdict = self.session:describe_interruption(self)
  end
  if self.ending == self.own_failure then -- A deferred function can overrule it.
    self.ending = nil
  end
  self:stop(verdict)
  core.check()
  -- A cancellation does not interrupt a deferred function, but the code after the call must
  -- not run.
  if core.is_in_deferred() then
    error(core.error("canceled", "the attempt has ended"))
  end
end

---@param self queue.Attempt
local function may_start(self)
  if self.ending or not self.session:is_valid() then
    return false
  end
  return self.executor:accepts(self.class)
end

-- Returns the ending of a function that has returned this result. Its field `bytes` is the encoded
-- size, by which the executor limits its batches.
local function encode_result(result, must_mask)
  if result == nil then
    return { outcome = "ok" }
  end
  if must_mask then
    result = printed_secrets.mask(core.msgpack.decode(core.msgpack.encode(result)))
  end
  -- Encoding raises an error unless the result leaves room for the five tables that will enclose
  -- it.
  local encoded = core.msgpack.encode { { { { { result } } } } }
  if #encoded - ENCLOSING_TABLES > RESULT_BYTES_MAX then
    return { outcome = "failed", error = ("result exceeds %d bytes"):format(RESULT_BYTES_MAX) }
  end
  -- The result is copied, because the script may change its table while the result waits for
  -- delivery.
  local copy = core.msgpack.decode(encoded:sub(ENCLOSING_TABLES + 1))
  return { outcome = "ok", result = copy, bytes = #encoded }
end

-- Calls the function of the kind. If it returns an error, returns the ending and that error.
-- Otherwise, returns nothing and leaves the ending in `pending_success`, for confirm_success().
---@param self queue.Attempt
local function call_function(self, input)
  local run = self.run
  local is_cron_job = self.definition.overlap
  if is_cron_job and self.session.is_exclusive then
    exclusive_jobs[core.current()] = true
  end
  local handle =
    { id = run.id, kind = run.kind, attempt = run.attempt, token = run.token, slot = run.slot }
  if not is_cron_job then
    verdicts.offer(handle, self)
  end
  local secrets = printed_secrets.watch()
  self.started_ms = core.now_ms()
  local result, err = self.definition.run(input.args, handle)
  -- A function that also serves a subscription may return a request to retry, which is a failure
  -- here.
  if getmetatable(result) == Retry then
    result, err = nil, tostring(result)
  end
  if not result and err then
    core.observe_failure(describe_run(self), err)
    return { outcome = "failed", error = self:describe_error(err) }, err
  end
  -- A function that finishes despite a planned stop can still succeed. Any other ending stands.
  if not self.ending or self.ending.is_planned then
    core.join_work() -- The tasks of the function may still add to its result.
    self.pending_success = encode_result(result, secrets.has_found)
  end
end

---@param self queue.Attempt
local function record_starvation(self)
  self.is_starved = true
  self.executor:record_starvation()
end

-- Registers the cleanup command. Returns true if the program may start.
---@param self queue.Attempt
local function defer_cleanup(self, values, env)
  if not own_lease.ensure(self, self.definition.cleanup_timeout_ms) then
    return false
  end
  local _, err = program.defer_cleanup(self.definition, { values = values, env = env })
  if not err then
    return may_start(self) -- The registration has waited for the cluster.
  end
  if type(err) == "string" or err.code ~= "busy" then
    error(err, 0)
  end
  record_starvation(self)
  return false
end

-- Starts the program as soon as a process slot is free. Returns false if the attempt has given up
-- waiting.
---@param self queue.Attempt
local function spawn_program(self, spec, values, env)
  local options = self.options
  self.is_spawning = true
  self.started_ms = core.now_ms()
  local give_up_ms = self.started_ms + SLOT_MS
  self.log = self.executor.queue.output:open(self.run)
  local process, err = program.spawn(spec, {
    values = values,
    env = env,
    nice = DEFAULT_NICE,
    stop_ms = options.stop_ms,
    sink = function(data)
      self.log:write(data)
    end,
    quiet = true,
    tail_bytes = options.tail_bytes,
    should_wait = function()
      self.started_ms = core.now_ms() -- The duration and the time limit exclude the wait.
      return may_start(self) and self.started_ms < give_up_ms
    end,
  })
  self.is_spawning = false
  self.process = process
  if err and err.code == "busy" then
    -- No program has started. `started_ms` is the time of the last call of should_wait().
    if self.started_ms >= give_up_ms then
      record_starvation(self)
    end
    self.started_ms = nil
    return false
  end
  if err then
    error(err, 0)
  end
  return true
end

-- Returns the ending for the exit code of a program, which is nil after a signal.
local function interpret_exit(definition, code)
  if code == 0 then
    return { outcome = "ok" }
  end
  if code and code == definition.postpone_code then
    return { outcome = "postponed", delay_ms = definition.retry_ms }
  end
  if code and code == definition.fail_code then
    return { outcome = "failed", is_final = true }
  end
  return { outcome = "failed" }
end

-- Runs the program, and returns the ending. Returns nil if the program has not started or was
-- interrupted.
---@param self queue.Attempt
local function run_program(self, input)
  -- A command in the submission overrides the kind's command.
  local spec = setmetatable({ argv = input.argv }, { __index = self.definition })
  local values, env = self.executor.queue.hooks.prepare(self.run, input.args)
  input.args = nil -- Frees the decoded arguments, which can take 50 times the size of their JSON.
  if spec.cleanup and not defer_cleanup(self, values, env) then
    return nil
  end
  local has_started = spawn_program(self, spec, values, env)
  if not has_started or self.ending then
    return nil
  end
  if self.executor.starved_since_ms then
    self.executor:end_starvation()
  end
  local status = self.process:wait()
  if not status then
    return nil
  end
  -- A process that was killed at the end of its lease has not failed.
  if status.signal and self:is_lost() then
    return nil
  end
  return interpret_exit(self.definition, status.code)
end

-- Calls fn(self, ...), and makes its result or its error the ending, unless the attempt already has
-- one. Returns nil and an error after a failure, so that the task cancels its children.
---@param self queue.Attempt
local function run_to_ending(self, fn, ...)
  local where = describe_run(self)
  local ok, result, err = callback.call_observed(where, fn, self, ...)
  if not ok or err then
    core.check() -- Raises an error if this task was canceled.
    if is_interrupted(self) then
      return nil, "the attempt was interrupted"
    end
  end
  local ending = result
  if not ok then
    ending = { outcome = "failed", error = self:describe_error(result) }
    err = ending.error
  end
  self.own_failure = ending
  self.ending = self.ending or ending
  return nil, err
end

-- Returns the input of the run, with its `args` and `argv`, or nil after a transient error. Raises
-- a permanent error.
---@param self queue.Attempt
local function fetch_input(self)
  if not self.run.has_input then
    return {}
  end
  local store = self.executor.store
  local input, err = store:peek("input", { id = self.run.id })
  if err and store.is_permanent(err) then
    error("cannot read the arguments: " .. err, 0)
  end
  return input
end

-- Reads the run's arguments and runs its function or program. Returns the ending, or nil if there
-- is none.
---@param self queue.Attempt
local function run_work(self)
  local hooks = self.executor.queue.hooks
  if hooks.before_attempt then
    hooks.before_attempt(self.run)
  end
  local input = fetch_input(self)
  if not input or not may_start(self) then
    return nil
  end
  -- The store has replaced packed_args with args, unless they could not be decoded.
  if input.packed_args then
    error("cannot read the arguments: packed_args is invalid", 0)
  end
  if self.definition.run then
    return call_function(self, input)
  end
  return run_program(self, input)
end

-- Makes `pending_success` the ending if the tasks and deferred functions of the work have succeeded
-- too. That overrides a stop that arrived too late to interrupt any of them.
---@param self queue.Attempt
local function confirm_success(self)
  if not self.pending_success or self.has_verdict then
    return
  end
  local outcome = core.outcome(self.work)
  -- A task has "lingered" if it was killed only because its leftover programs did not stop in time.
  if outcome == "returned" or outcome == "lingered" then
    self.ending = self.pending_success
  end
end

-- Returns what is left of the time limit, which counts only from the start of the program or
-- function.
---@param self queue.Attempt
local function time_left_ms(self, timeout_ms)
  if not self.started_ms or self.is_spawning then
    return timeout_ms
  end
  return self.started_ms + timeout_ms - core.now_ms()
end

-- Waits for the work, and enforces the time limit. Sets the ending if the outcome of the task
-- decides it.
---@param self queue.Attempt
local function wait_for_work(self)
  local timeout_ms = self.run.timeout_ms or self.definition.timeout_ms
  local _, err = self.work:join(timeout_ms)
  while not self.work:is_done() do
    local left_ms = time_left_ms(self, timeout_ms)
    if left_ms <= 0 then
      local text = ("exceeded the time limit of %d ms"):format(timeout_ms)
      self:stop { outcome = "timeout", error = core.explain_timeout(self.work, text) }
      left_ms = nil -- The work may take any time to stop.
    end
    _, err = self.work:join(left_ms)
  end
  confirm_success(self)
  -- The work was killed for its CPU time, or one of its tasks has failed.
  if err and not self.ending and not is_interrupted(self) then
    self.ending = { outcome = "failed", error = self:describe_error(err) }
  end
end

-- Waits until the program has exited, adds its status and the end of its output to the result, and
-- closes its log.
---@param self queue.Attempt
local function conclude_program(self, result)
  local status = self.process:stop() or {}
  result.code = status.code
  result.signal = status.signal
  result.output = self.process:tail()
  local has_hint = status.leftovers and status.code ~= 0 or exec.find_sandbox_hint(self.process)
  if not result.error and has_hint then
    result.error = program.describe_exit(status, self.process)
  end
  -- tail() returns `recent` unchanged only if that is all of the output.
  if result.output ~= self.process.recent then
    result.is_output_cut = true
  end
  self.log:close(result.outcome == "ok" or result.outcome == "postponed")
end

--- Passes the result to the executor. The work must have ended or never begun. Further calls have
--- no effect.
function Attempt:conclude()
  -- The result lets the next attempt start, so it must follow the cleanup commands.
  if self.share then
    self.share.cleanups:finish()
  end
  if self.result then
    return
  end
  local result = {
    id = self.run.id,
    token = self.run.token,
    outcome = "unstarted",
    is_starved = self.is_starved,
  }
  confirm_success(self) -- The attempt's task may have been canceled or killed while it waited.
  local ending = self.ending or self.session:describe_interruption(self)
  -- An attempt that never started stays "unstarted", so that its run returns to the queue. A
  -- failure to prepare it, such as unreadable arguments, does count.
  if self.started_ms or ending.outcome == "failed" then
    for name, value in pairs(ending) do
      result[name] = value
    end
    if self.started_ms then
      result.duration_ms = core.now_ms() - self.started_ms
    end
    self.session:record_ending(self.run, ending)
  end
  if self.process then
    conclude_program(self, result)
  end
  self.result = result
  self.executor:add_result(self)
end

--- The function of the attempt's task.
function Attempt:execute()
  core.defer(function()
    if self.result then
      return
    end
    -- This task was canceled. The ending is chosen before the wait, so that a planned stop remains
    -- one even if the lease ends while the work is stopping.
    self:stop(self.session:describe_interruption(self))
    if self.work then
      core.wait_task(self.work)
    end
    self:conclude()
  end)
  if not self.ending then
    -- A task with the role "run" keeps its errors from failing the other attempts under the same
    -- lease.
    self.work = core.spawn_as("run", run_to_ending, self, run_work)
    local lease = self.session.is_exclusive and self.session.lease or nil
    fence.enter_attempt(self.work, self.executor.queue.name, self.run, lease)
    if lease then
      own_lease.offer(self)
    end
    wait_for_work(self)
  end
  self:conclude()
end

return Attempt
