-- Executes one attempt of a run: a program or a Lua function.
--
-- The work runs in a child of the attempt's task, so that it can be canceled or killed without losing the
-- result. The result exists only after everything that the work started has ended.
local config = require "moonkeeper.config"
local core = require "moonkeeper.core"
local exec = require "moonkeeper.exec"
local program = require "moonkeeper.job.program"

local DEFAULT_NICE = 10 -- keeps busy programs from delaying the node's heartbeats and renewals
local SLOT_MS = 3000 -- time to wait for a process slot before returning the run to the queue
local RESULT_BYTES_MAX, ERROR_BYTES_MAX = 65536, 2048

---@class Attempt
---@field run table The claim: { id, kind, attempt, token, slot, timeout_ms, has_input }.
---@field started_ms integer? Set from the moment at which the work may have had an effect.
---@field ending table? The first reason to end the attempt, as the fields of its result.
---@field result table? The argument for the state machine.
local Attempt = {}
Attempt.__index = Attempt

local last_number = 0 -- Unlike addresses, numbers give attempts a reproducible order.

--- `claim` is { class, definition, session }.
function Attempt.new(runner, claim, run)
  last_number = last_number + 1
  return setmetatable({
    runner = runner,
    options = runner.queue.options,
    run = run,
    class = claim.class,
    definition = claim.definition,
    session = claim.session,
    number = last_number,
  }, Attempt)
end

local function describe(self, err)
  local text = core.public_error(self.runner.queue.hooks.describe(self.run), err)
  if #text <= ERROR_BYTES_MAX then
    return text
  end
  return text:sub(1, ERROR_BYTES_MAX):gsub("[\xC0-\xFF][\x80-\xBF]*$", "") .. " [truncated]"
end

--- Ends the attempt, unless it has already ended for another reason.
function Attempt:stop(ending)
  if self.ending then
    return
  end
  self.ending = ending
  -- A wait for a process slot ends by itself, and then it is certain that nothing has started.
  if self.work and not self.is_spawning then
    self.work:cancel(ending.error or "the run was canceled")
  end
end

local function may_start(self)
  if self.ending or not self.session:is_valid() then
    return false
  end
  return self.runner:accepts(self.class)
end

local function call_function(self, input)
  local run = self.run
  self.started_ms = core.now_ms()
  local result, err = self.definition.run(
    input.args,
    { id = run.id, kind = run.kind, attempt = run.attempt, token = run.token, slot = run.slot }
  )
  if err then
    return { outcome = "failed", error = describe(self, err) }
  end
  if result == nil then
    return { outcome = "ok" }
  end
  -- Encoding raises an error unless the result leaves room for the five tables that will enclose it.
  local encoded = core.msgpack.encode { { { { { result } } } } }
  if #encoded - 5 > RESULT_BYTES_MAX then
    return { outcome = "failed", error = ("result exceeds %d bytes"):format(RESULT_BYTES_MAX) }
  end
  -- The function may change its table while the result waits for delivery.
  return { outcome = "ok", result = core.msgpack.decode(encoded:sub(6)), bytes = #encoded }
end

local function run_program(self, input)
  local options, spec =
    self.options, setmetatable({ argv = input.argv }, { __index = self.definition })
  local values, env = self.runner.queue.hooks.prepare(self.run, input.args)
  input.args = nil -- As tables, they can take 50 times the size of their JSON.
  env.MOONKEEPER_FENCE = tostring(self.run.token)
  self.is_spawning, self.started_ms = true, core.now_ms()
  local give_up_ms = self.started_ms + SLOT_MS
  self.log = self.runner.queue.output:open(self.run)
  local process, err = program.spawn(spec, {
    values = values,
    env = env,
    nice = DEFAULT_NICE,
    stop_ms = options.stop_ms,
    on_output = function(data)
      self.log:write(data)
    end,
    quiet = true,
    tail_bytes = options.tail_bytes,
    should_wait = function()
      self.started_ms = core.now_ms() -- The duration and the time limit exclude the wait.
      return may_start(self) and self.started_ms < give_up_ms
    end,
  })
  self.is_spawning, self.process = false, process
  if err and err.code == "busy" then
    if self.started_ms >= give_up_ms then
      self.is_starved, self.runner.starved_ms = true, core.now_ms()
      self.runner.starved_since_ms = self.runner.starved_since_ms or core.now_ms()
    end
    self.started_ms = nil
  elseif err then
    error(err, 0)
  elseif not self.ending then
    self.runner.starved_since_ms = nil
    local status = process:wait()
    -- A process that was killed at the end of its lease has not failed.
    if not status or status.signal and self.session:is_lost() then
      return nil
    end
    return { outcome = status.code == 0 and "ok" or "failed" }
  end
end

local function execute(self)
  local store, input, err = self.runner.store, {}, nil
  if self.run.has_input then
    input, err = store:peek("input", { id = self.run.id })
  end
  if err and store.is_permanent(err) then
    error("cannot read the arguments: " .. err, 0)
  end
  if not input or not may_start(self) then
    return nil
  end
  if input.packed_args then
    error("cannot read the arguments: packed_args is invalid", 0)
  end
  if self.definition.run then
    return call_function(self, input)
  end
  return run_program(self, input)
end

local function end_children()
  core.cancel_children "the attempt has ended"
  core.join_children()
end

local function work(self)
  core.defer(end_children) -- A block that returns does not wait for its children.
  local ok, ending = pcall(execute, self)
  if not ok then
    core.check() -- Raises an error if this task was canceled.
    if self.session:is_lost() then
      return
    end
    ending = { outcome = "failed", error = describe(self, ending) }
  end
  self.ending = self.ending or ending
  core.cancel_children "the attempt has ended"
end

-- Waits for the work, and enforces the time limit.
local function supervise(self)
  local timeout_ms = self.run.timeout_ms or self.definition.timeout_ms
  local _, err = self.work:join(timeout_ms)
  while not self.work:is_done() do
    local left_ms = timeout_ms
    if self.started_ms and not self.is_spawning then
      left_ms = self.started_ms + timeout_ms - core.now_ms()
    end
    if left_ms <= 0 then
      self:stop {
        outcome = "timeout",
        error = ("exceeded the time limit of %d ms"):format(timeout_ms),
      }
    end
    _, err = self.work:join(left_ms > 0 and left_ms or nil)
  end
  -- The work was killed for its CPU time, or one of its tasks has failed.
  if err and not self.ending and not self.session:is_lost() then
    self.ending = { outcome = "failed", error = describe(self, err) }
  end
end

--- Passes the result to the runner. The work must have ended or never begun.
function Attempt:conclude()
  if self.result then
    return
  end
  local result = {
    id = self.run.id,
    token = self.run.token,
    outcome = "unstarted",
    is_starved = self.is_starved,
  }
  local ending = self.ending or self.session:describe_interruption()
  if self.started_ms or ending.outcome == "failed" then
    for name, value in pairs(ending) do
      result[name] = value
    end
    result.duration_ms = self.started_ms and core.now_ms() - self.started_ms
    self.session:record_ending(self.run, ending)
  end
  if self.process then
    local status = self.process:stop() or {}
    result.code, result.signal, result.output = status.code, status.signal, self.process:tail()
    if not result.error and exec.find_sandbox_hint(self.process) then
      result.error = program.describe_exit(status, self.process)
    end
    result.is_output_cut = result.output ~= self.process.recent or nil
    result.output = config.conceal(result.output) -- The result is replicated.
    self.log:close(result.outcome == "ok")
  end
  self.result = result
  self.runner:add_result(self)
end

--- The function of the attempt's task.
function Attempt:execute()
  core.defer(function()
    if self.result then
      return
    end
    -- The reason is that of the cancellation, even if the lease ends while the work stops.
    self:stop(self.session:describe_interruption())
    if self.work then
      core.wait_task(self.work)
    end
    self:conclude()
  end)
  if not self.ending then
    self.work = core.spawn_block(work, self)
    core.set_owner(self.work, true) -- Its errors must not fail the other attempts under the same lease.
    supervise(self)
  end
  self:conclude()
end

return Attempt
