-- The program of a job: its settings, and how it is started.
local exec = require "moonkeeper.exec"
local names = require "moonkeeper.names"
local slots = require "moonkeeper.job.slots"

local program = {}

program.FIELDS = {
  argv = { type = "table", required = true, min = 1, items = { type = "string" } },
  env = { type = "table", values = { type = "string" }, format = "environment" },
  cwd = { type = "string" },
  stop_signal = { type = "string", one_of = { "TERM", "INT", "HUP", "QUIT", "USR1", "USR2", "KILL" } },
  stop_scope = { type = "string", one_of = { "group", "main" } },
  stop_ms = { type = "integer", min = 0 },
}

local option_types = { env = "table", values = "table", stop_ms = "number", tail_bytes = "number",
  should_wait = "function" }

local function expand(argv, values)
  if not values then return argv end
  local expanded = {}
  for i, text in ipairs(argv) do expanded[i] = text:gsub("{(%l+)}", values) end
  return expanded
end

-- Starts the program of a job as soon as the node has a free process slot. Returns the process, or nil and an
-- error.
function program.spawn(spec, opts)
  opts = opts or {}
  names.check_options(opts, option_types, 2)
  local env = {}
  for name, value in pairs(spec.env or {}) do env[name] = value end
  for name, value in pairs(opts.env or {}) do env[name] = value end
  local argv = expand(spec.argv, opts.values)
  local exec_options = { env = env, cwd = spec.cwd, stop_signal = spec.stop_signal,
    stop_scope = spec.stop_scope, stop_ms = spec.stop_ms or opts.stop_ms, tail_bytes = opts.tail_bytes }
  return slots.start(function() return exec.spawn(argv, exec_options) end, opts.should_wait)
end

-- Describes an mk.ExitStatus.
function program.describe_exit(status)
  if status.signal then return "killed by SIG" .. status.signal end
  return "exited with code " .. status.code
end

return program
