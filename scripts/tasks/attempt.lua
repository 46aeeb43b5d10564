-- Executes one attempt of a task and computes the resulting state change.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local kinds = require "tasks.kinds"
local plan = require "tasks.plan"

local RESULT_MAX, OUTPUT_MAX = 65536, 4096 -- bytes

-- Calls a Lua handler. Returns its result or error, and whether it succeeded.
local function call_handler(fn, timeout_ms, id, value)
  -- Even without a limit, with_timeout ensures that the handler's child tasks have finished.
  local result, err = mk.task.with_timeout(timeout_ms or math.huge, fn, value.args,
    { id = id, attempt = value.attempt })
  if result ~= nil and #mk.msgpack.encode(result) > RESULT_MAX then
    result, err = nil, ("result exceeds %d bytes"):format(RESULT_MAX)
  end
  return { result = result, error = err and core.public_error("task " .. id, err) or mk.null }, not err
end

-- Runs a program. Returns its exit status and output, and whether it succeeded.
local function run_program(template, timeout_ms, stop_ms, id, value)
  local argv = {}
  for i, text in ipairs(template) do argv[i] = text:gsub("{id}", id) end
  local r, err = mk.exec.run(argv, {
    timeout_ms = timeout_ms, stop_ms = stop_ms, max_output = OUTPUT_MAX, tail_bytes = OUTPUT_MAX,
    env = {
      TASK_ID = id, TASK_ATTEMPT = tostring(value.attempt),
      TASK_ARGS = value.args and mk.json.encode(value.args),
    },
  })
  if not r then return { error = core.public_error("task " .. id, err) }, false end
  return { code = r.code, signal = r.signal, output = r.truncated and r.tail or r.stdout .. r.stderr,
    error = r.timed_out and "timeout_ms exceeded" or mk.null }, r.code == 0 and not r.timed_out
end

local function dispatch(settings, id, value)
  local kind, timeout_ms = settings.kinds[value.kind] or {}, kinds.option(settings, value, "timeout_ms")
  if kind.fn then return call_handler(kind.fn, timeout_ms, id, value) end
  return run_program(value.argv or kind.argv, timeout_ms, settings.stop_ms, id, value)
end

-- Runs the attempt and returns the changes to apply to the task record.
local function run(settings, id, value)
  local ok, outcome, succeeded = pcall(dispatch, settings, id, value)
  mk.task.checkpoint() -- Raises an error if this task was canceled.
  if not ok then outcome, succeeded = { error = core.public_error("task " .. id, outcome) }, false end
  return plan.after_attempt(settings, value, outcome, succeeded)
end

return { run = run }
