-- worker: supervises programs that must run only on the leader. See scripts/README.md for settings,
-- keys and guarantees.
--
-- A worker that exits is restarted with exponential backoff. After repeated failures, the node
-- transfers leadership to a node without recent worker failures.
--
--   worker.attempts    replicated attempt counters, which survive a leader crash
--   worker.probation   serialized startup, to identify a worker that crashes leaders
local mk = require "moonkeeper"
local attempts = require "worker.attempts"
local probation = require "worker.probation"

local POLL_MS = 1000 -- interval for checking whether a suspended worker was reset
local TRANSFER_MS = 5000 -- leadership transfer timeout, in addition to stop_ms

local settings = mk.config.declare {
  prefix = { type = "string", min = 1, default = "worker" },
  avoid_ms = { type = "integer", min = 0, default = 600000 },
  workers = { type = "table", required = true, min = 1, unique = "name", items = { type = "table", fields = {
    name = { type = "string", required = true, format = "name" },
    argv = { type = "table", required = true, min = 1, items = { type = "string" } },
    env = { type = "table", values = { type = "string" }, format = "environment" },
    cwd = { type = "string" },
    stop_signal = { type = "string", default = "TERM",
      one_of = { "TERM", "INT", "HUP", "QUIT", "USR1", "USR2", "KILL" } },
    stop_ms = { type = "integer", min = 0, default = 5000 },
    restart_ms = { type = "integer", min = 1, default = 500 },
    restart_max_ms = { type = "integer", min = 1, default = 60000 },
    well_after_ms = { type = "integer", min = 1, default = 10000 },
    give_up_after = { type = "integer", min = 0, default = 5 },
  } } },
}

local me = mk.info().id
local longest_stop_ms = 0
for _, worker in ipairs(settings.workers) do
  longest_stop_ms = math.max(longest_stop_ms, worker.stop_ms)
end

-- Failover ----------------------------------------------------------------------------------------

local function given_up_key(node) return settings.prefix .. "/given_up/" .. node end

-- Returns an online voter that has not recently given up on a worker.
local function find_failover_node()
  for _, peer in ipairs(mk.raft.status().peers) do
    if peer.id ~= me and peer.voter and peer.online then
      local record, err = mk.kv.get(given_up_key(peer.id))
      if not record and not err then return peer.id end
      if record and mk.time.wall_ms() - record.at_ms >= settings.avoid_ms then return peer.id end
    end
  end
end

-- Records that the worker cannot run here and transfers leadership. A successful transfer cancels
-- this task along with all other leader work.
local function fail_over(lead, worker, reason)
  mk.kv.set(given_up_key(me), { worker = worker.name, reason = reason, at_ms = mk.time.wall_ms() },
    { fence = lead.token, reserve = true })
  local other = find_failover_node()
  if not other then
    mk.log.error("worker: failing, but no other node is eligible", { worker = worker.name, reason = reason })
    return
  end
  mk.log.warn("worker: failing, transferring leadership",
    { worker = worker.name, reason = reason, to = other })
  local _, err = mk.raft.transfer_leadership(other, longest_stop_ms + TRANSFER_MS)
  mk.log.warn("worker: leadership transfer failed", { err = tostring(err) })
end

-- Supervision -------------------------------------------------------------------------------------

local given_up = mk.metrics.gauge("worker_given_up", nil,
  { help = "Number of workers suspended after repeated leader failures." })

local suspended = {} -- alert text by worker name

-- Updates the alert and gauge for a suspended worker. A nil text clears the alert.
local function set_suspended(name, text)
  suspended[name] = text
  if text then mk.health.report(name, { cause = text }) else mk.health.clear(name) end
  local count = 0
  for _ in pairs(suspended) do count = count + 1 end
  given_up:set(count)
end

-- Leader work can be killed without cleanup, so the alerts are cleared here.
mk.on("role_change", function(ev)
  if ev.to == "leader" then return end
  for _, worker in ipairs(settings.workers) do set_suspended(worker.name, nil) end
end, { name = "worker" })

-- Runs the worker until it exits and returns a description of the exit.
local function run(worker, state)
  state:begin()
  local process, err = mk.exec.spawn(worker.argv, { env = worker.env, cwd = worker.cwd,
    stop_signal = worker.stop_signal, stop_ms = worker.stop_ms })
  if not process then return tostring(err) end
  mk.log.info("worker: started", { worker = worker.name, pid = process.pid, token = state.lead.token })
  state:write("running", { pid = process.pid })
  local status = process:wait(worker.well_after_ms)
  if not status then
    state:mark_healthy()
    state:write("running", { pid = process.pid })
    probation.finish(worker.name)
    mk.kv.delete(given_up_key(me), { fence = state.lead.token })
    status = process:wait()
    state.failures = 1 -- Restart the backoff from its initial delay.
  end
  return status.signal and "killed by SIG" .. status.signal or "exited with code " .. status.code
end

-- Runs one attempt, which is refunded on a graceful stop. Must be called in a dedicated task.
local function run_attempt(worker, state)
  probation.begin(worker.name, state.losses)
  local finished = false
  mk.task.defer(function()
    if not finished and not state.lead:is_lost() then state:refund() end
  end)
  local reason = run(worker, state)
  finished, state.losses = true, 0 -- The leader survived the attempt.
  return reason
end

local function backoff_ms(worker, count)
  return math.min(worker.restart_ms << math.min(count, 30), worker.restart_max_ms)
end

-- Suspends a worker after repeated leader failures. The suspension lasts for avoid_ms or until the
-- worker's key is deleted.
local function suspend(worker, state)
  local until_ms = state.suspended_until_ms -- cluster time
  if not until_ms then
    until_ms = mk.time.cluster_time_ms() + settings.avoid_ms
    mk.log.error("worker: suspended after repeated leader failures", { worker = worker.name,
      losses = state.losses, retry_in_ms = settings.avoid_ms,
      resume_with = "moonkeeper kv del " .. state.key })
    state:write("given_up", { until_ms = until_ms })
  end
  set_suspended(worker.name, ("worker %s is suspended after repeated leader failures; to resume: %s")
    :format(worker.name, "moonkeeper kv del " .. state.key))
  mk.task.defer(function() set_suspended(worker.name, nil) end)
  while mk.time.cluster_time_ms() < until_ms do
    if state:fetch() == nil then
      mk.log.info("worker: resumed manually", { worker = worker.name })
      state:mark_healthy()
      return
    end
    mk.task.sleep(math.min(POLL_MS, math.max(1, until_ms - mk.time.cluster_time_ms())))
  end
  state.losses = worker.give_up_after - 1 -- one more attempt
end

local function supervise(lead, worker)
  if settings.prefix ~= "worker" then assert(mk.kv.protect(settings.prefix .. "/")) end
  probation.finish(worker.name) -- Clean up after any attempt that was killed when the lease expired.
  local state = attempts.new(lead, settings.prefix, worker)
  if worker.give_up_after > 0 and state.losses >= worker.give_up_after then
    mk.task.spawn(suspend, worker, state):join()
  elseif state.losses > 1 then
    mk.log.warn("worker: delaying start after leader failures", { worker = worker.name, losses = state.losses,
      retry_in_ms = backoff_ms(worker, state.losses - 1) })
    mk.task.sleep(backoff_ms(worker, state.losses - 1))
  end
  while true do
    local reason = assert(mk.task.spawn(run_attempt, worker, state):join())
    local wait_ms = backoff_ms(worker, state.failures - 1)
    mk.log.warn("worker: " .. reason,
      { worker = worker.name, failures = state.failures, retry_in_ms = wait_ms })
    state:write("waiting", { reason = reason })
    if state.failures == worker.give_up_after then
      fail_over(lead, worker, reason)
      state.failures = 0
    end
    mk.task.sleep(wait_ms)
  end
end

attempts.announce(settings.prefix)
for _, worker in ipairs(settings.workers) do
  mk.while_leader("worker " .. worker.name, function(lead) supervise(lead, worker) end,
    { grace_ms = worker.stop_ms + 1000 })
end
