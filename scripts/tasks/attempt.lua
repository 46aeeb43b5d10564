-- Executes one attempt of a task.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local kinds = require "tasks.kinds"
local tables = require "tasks.tables"

local RESULT_MAX, OUTPUT_MAX = 65536, 4096 -- bytes

local attempt = {}

local function describe(task, err) return core.public_error("task " .. task.id, err) end

local function call_handler(fn, timeout_ms, task)
  -- Even without a limit, with_timeout ensures that the handler's child tasks have finished.
  local result, err = mk.task.with_timeout(timeout_ms or math.huge, fn, task.value.args,
    { id = task.id, attempt = task.value.attempt })
  -- Encoding raises an error unless the result leaves room for the four tables that will enclose it.
  if result ~= nil and #mk.msgpack.encode { { { { result } } } } - 4 > RESULT_MAX then
    result, err = nil, ("result exceeds %d bytes"):format(RESULT_MAX)
  end
  return { succeeded = not err, result = result, error = err and describe(task, err) or nil }
end

local function run_program(spec, timeout_ms, stop_ms, task, should_wait)
  local value = task.value
  local r, err = mk.job.run(spec, {
    timeout_ms = timeout_ms, stop_ms = stop_ms, max_output = OUTPUT_MAX, tail_bytes = OUTPUT_MAX,
    values = { id = task.id }, should_wait = should_wait,
    env = {
      TASK_ID = task.id, TASK_ATTEMPT = tostring(value.attempt),
      TASK_ARGS = value.args and mk.json.encode(value.args),
    },
  })
  if err and err.code == "busy" then return nil end
  if not r then return { error = describe(task, err) } end
  return { succeeded = r.code == 0 and not r.timed_out, code = r.code, signal = r.signal,
    output = r.truncated and r.tail or r.stdout .. r.stderr,
    error = r.timed_out and "timeout_ms exceeded" or nil }
end

local function dispatch(settings, task, should_wait)
  local value = task.value
  local kind, timeout_ms = settings.kinds[value.kind] or {}, kinds.option(settings, value, "timeout_ms")
  if kind.fn then return call_handler(kind.fn, timeout_ms, task) end
  local spec = tables.with(kind, { argv = value.argv })
  return run_program(spec, timeout_ms, settings.stop_ms, task, should_wait)
end

--- Raises an error only if the calling task is canceled.
---@param should_wait fun(): boolean Whether to keep waiting for a process slot.
---@return Outcome? outcome nil if the attempt stopped waiting and has started nothing.
function attempt.run(settings, task, should_wait)
  local ok, outcome = pcall(dispatch, settings, task, should_wait)
  mk.task.checkpoint() -- Raises an error if this task was canceled.
  if not ok then outcome = { error = describe(task, outcome) } end
  if outcome then outcome.ended_ms = mk.time.wall_ms() end
  return outcome
end

return attempt
