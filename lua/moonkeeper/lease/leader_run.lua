-- The cleanup commands of a run of leader-only work. A Run provides what cleanup.lua needs of a lease.
--
-- The leader lease is too short to reserve time for the commands. They start when the run has ended or the
-- lease has expired, and the run's cleaner (src/script/tasks/lead.h) holds up whatever must follow them.
local budget = require "moonkeeper.lease.budget"
local cleanup = require "moonkeeper.lease.cleanup"
local core = require "moonkeeper.core"
local retry_while_busy = require "moonkeeper.retry_while_busy"
local task = require "moonkeeper.task"

local MARGIN_MS = 1000 -- time for starting and killing processes

local leader_run = {}

local runs = {} -- runs that have a cleaner, by lead.key

local Run = {}
Run.__index = Run

function Run:scopes()
  return { self.scope }
end

function Run:limit_ms()
  return self.cleanup_ms + MARGIN_MS
end

-- Returns the time after which a killed supervisor is no longer replaced.
function Run:expiry_ms()
  return self.ended_ms and self.ended_ms + self:limit_ms() or math.maxinteger
end

-- The node extends the supervisors' deadlines whenever it renews the leader lease.
function Run.cleanup_deadline_ms()
  return nil
end
function Run.update_deadlines() end

-- A command that has run, or has permanently lost its supervisor, no longer matches a run that continues.
function Run:finish()
  core.restart_run(self.cleaner, "a cleanup command has ended")
end

local function clean(run, key)
  while core.has_run(run.cleaner) do
    core.park()
    core.check()
  end
  runs[key], run.ended_ms = nil, core.now_ms()
  local commands = core.spawn(cleanup.run_all, run)
  -- Only a process that cannot be killed takes longer, and it must not prevent a transfer.
  commands:join(run:limit_ms())
  if not commands:is_done() then
    core.abandon_cleaner(run.cleaner)
  end
  core.wait_task(commands)
  run.released:set()
end

local function add(lead, proof, command)
  local run = runs[lead.key]
  if not run then
    local _, name = core.current_lead()
    run = setmetatable({
      description = "leader-only work " .. name,
      leader_token = lead.token,
      proof = proof,
      cleanups = {},
      cleanup_ms = 0,
      released = task.event(),
    }, Run)
    run.cleaner = core.start_daemon(clean, run, lead.key)
    core.set_urgent(run.cleaner, true)
    runs[lead.key] = run
  end
  run.scope = core.set_cleaner(run.cleaner, run:limit_ms() + command.timeout_ms)
  cleanup.add(run, command)
end

-- Registers a cleanup command {argv, env, cwd, user, timeout_ms?}. Raises an error on failure.
function leader_run.register(lead, command)
  command.timeout_ms = command.timeout_ms or budget.TIMEOUT_MAX_MS
  -- No lease is bound to the proof, but the guardian tracks the commands of a run by its secret.
  local proof = assert(retry_while_busy(core.request, "cleanup_proof"))
  core.call_atomic(add, lead, proof, command)
  cleanup.wait_until_armed(command)
end

-- Adds the variables that the run's other programs receive, because a daemon task starts the supervisor.
function leader_run.environment(lead, env)
  local merged = {
    MOONKEEPER_TERM = tostring(lead.term),
    MOONKEEPER_FENCE = tostring(lead.token),
    MOONKEEPER_FENCE_KEY = lead.key,
  }
  for name, value in pairs(env or {}) do
    merged[name] = value
  end
  return merged
end

return leader_run
