-- Runs the process for one attempt. The process starts after the attempt is committed and is
-- stopped when the leadership ends.
local mk = require "moonkeeper"

local Run = {}
Run.__index = Run

local function expand_argv(argv, values)
  local out = {}
  for i, text in ipairs(argv) do out[i] = text:gsub("{(%l+)}", values) end
  return out
end

-- Runs the program and returns the final state and exit details.
function Run:execute()
  local o, env = self.options, {}
  local values = { job = o.name, slot = self.slot, attempt = tostring(self.attempt) }
  for name, value in pairs(o.env or {}) do env[name] = value end
  env.CRON_JOB, env.CRON_SLOT, env.CRON_ATTEMPT = values.job, values.slot, values.attempt
  local process = assert(mk.exec.spawn(expand_argv(o.argv, values),
    { env = env, cwd = o.cwd, stop_ms = self.stop_ms }))
  self.process = process
  local status = not self.is_killed and process:wait(o.timeout_ms)
  local state = self.is_killed and "killed" or not status and "timeout"
  status = status or process:stop() or {}
  return state or status.code == 0 and "ok" or "failed", { code = status.code, signal = status.signal }
end

function Run:kill()
  self.is_killed = true
  if self.process and not self.state then self.lead:spawn(self.process.stop, self.process) end
end

-- Starts a run from { lead, key, options, slot, attempt, stop_ms }. On completion or error, stores
-- `state` and `details` in the run and sets the `finished` event.
local function start(spec, finished)
  local run = setmetatable(spec, Run)
  run.lead:spawn(function()
    local ok, state, details = pcall(run.execute, run)
    if not ok then state, details = "failed", { err = tostring(state) } end
    run.state, run.details = state, details
    finished:set()
  end)
  return run
end

return { start = start }
