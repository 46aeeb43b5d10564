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
  if result ~= nil and #mk.msgpack.encode(result) > RESULT_MAX then
    result, err = nil, ("result exceeds %d bytes"):format(RESULT_MAX)
  end
  return { succeeded = not err, result = result, error = err and describe(task, err) or nil }
end

local function run_program(spec, timeout_ms, stop_ms, task)
  local value = task.value
  local r, err = mk.job.run(spec, {
    timeout_ms = timeout_ms, stop_ms = stop_ms, max_output = OUTPUT_MAX, tail_bytes = OUTPUT_MAX,
    values = { id = task.id },
    env = {
      TASK_ID = task.id, TASK_ATTEMPT = tostring(value.attempt),
      TASK_ARGS = value.args and mk.json.encode(value.args),
    },
  })
  if not r then return { error = describe(task, err) } end
  return { succeeded = r.code == 0 and not r.timed_out, code = r.code, signal = r.signal,
    output = r.truncated and r.tail or r.stdout .. r.stderr,
    error = r.timed_out and "timeout_ms exceeded" or nil }
end

local function dispatch(settings, task)
  local value = task.value
  local kind, timeout_ms = settings.kinds[value.kind] or {}, kinds.option(settings, value, "timeout_ms")
  if kind.fn then return call_handler(kind.fn, timeout_ms, task) end
  return run_program(tables.with(kind, { argv = value.argv }), timeout_ms, settings.stop_ms, task)
end

--- Raises an error only if the calling task is canceled.
---@return Outcome
function attempt.run(settings, task)
  local ok, outcome = pcall(dispatch, settings, task)
  mk.task.checkpoint() -- Raises an error if this task was canceled.
  if not ok then outcome = { error = describe(task, outcome) } end
  outcome.ended_ms = mk.time.wall_ms()
  return outcome
end

return attempt
