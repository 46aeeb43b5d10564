-- worker: supervises programs that must run as a single instance in the cluster. See scripts/README.md for
-- settings, keys and guarantees.
--
-- A worker that exits is restarted with exponential backoff. After repeated failures, it moves to
-- another node.
--
--   worker.placement   ownership of a worker, through the leadership or a singleton
--   worker.attempts    replicated attempt counters, which survive a node crash
--   worker.probation   serialized startup, to identify a worker that crashes nodes
--   worker.probe       queries about the workers that a node is running
--   worker.monitor     health problems and metrics
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local attempts = require "worker.attempts"
local monitor = require "worker.monitor"
local placement = require "worker.placement"
local probation = require "worker.probation"
local probe = require "worker.probe"

local POLL_MS = 1000 -- interval for checking whether a suspended worker was reset
local OUTPUT_BYTES = 1024

local settings = mk.config.declare {
  prefix = { type = "string", min = 1, default = "worker" },
  avoid_ms = { type = "integer", min = 0, default = 600000 },
  workers = { type = "table", required = true, min = 1, unique = "name", items = { type = "table", fields = {
    name = { type = "string", required = true, max = 56, format = "name" },
    argv = { type = "table", required = true, min = 1, items = { type = "string" } },
    env = { type = "table", values = { type = "string" }, format = "environment" },
    cwd = { type = "string" },
    sticky = { type = "boolean", default = false },
    lease_ms = { type = "integer", min = 1000, default = 7000 },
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

-- Failover ----------------------------------------------------------------------------------------

local function given_up_key(node) return settings.prefix .. "/given_up/" .. node end

-- Returns an online voter that has no recent record of repeated worker failures.
local function find_failover_node()
  for _, peer in ipairs(mk.raft.status().peers) do
    if peer.id ~= me and peer.voter and peer.online then
      local record, err = mk.kv.get(given_up_key(peer.id))
      if not record and not err then return peer.id end
      if record and mk.time.wall_ms() - record.at_ms >= settings.avoid_ms then return peer.id end
    end
  end
end

-- Records that the worker cannot run on this node, and moves the worker to another node. A successful move
-- cancels this task.
local function fail_over(owner, worker, reason)
  owner.write { op = "set", key = given_up_key(me),
    value = { worker = worker.name, reason = reason, at_ms = mk.time.wall_ms() } }
  local other = find_failover_node()
  if not other then
    mk.log.error("worker: failing, but no other node is eligible", { worker = worker.name, reason = reason })
    return
  end
  mk.log.warn("worker: failing, moving to another node", { worker = worker.name, reason = reason })
  local _, err = owner.move(other)
  mk.log.warn("worker: cannot move to another node", { worker = worker.name, err = tostring(err) })
end

-- Supervision -------------------------------------------------------------------------------------

-- Runs the worker until it exits. Returns a description of how it exited and the last part of its output.
local function run(worker, state)
  local env = { MOONKEEPER_FENCE = tostring(state.owner.token) }
  for name, value in pairs(worker.env or {}) do env[name] = value end
  state:begin()
  local process, err = mk.exec.spawn(worker.argv, { env = env, cwd = worker.cwd,
    stop_signal = worker.stop_signal, stop_ms = worker.stop_ms, tail_bytes = OUTPUT_BYTES })
  if not process then return core.public_error("worker " .. worker.name, err) end
  state.owner.process = process
  mk.log.info("worker: started", { worker = worker.name, pid = process.pid, token = state.owner.token })
  state:write("running", { pid = process.pid })
  local status = process:wait(worker.well_after_ms)
  if not status then
    state:mark_healthy()
    state:write("running", { pid = process.pid })
    probation.finish(worker.name)
    state.owner.write { op = "delete", key = given_up_key(me) }
    status = process:wait()
    state.failures = 1 -- Restart the backoff from its initial delay.
  end
  local reason = status.signal and "killed by SIG" .. status.signal or "exited with code " .. status.code
  return reason, process:tail()
end

-- Runs one attempt. An attempt that is stopped gracefully does not count as a failure. Must be called in a
-- dedicated task.
local function run_attempt(worker, state)
  probation.begin(worker.name, state.losses)
  local finished, stopped_ms = false, nil
  mk.task.defer(function()
    if finished or state.owner.is_lost() then return end
    -- The write is retried indefinitely, and exceeding the grace period would be a script error.
    local left_ms = stopped_ms + placement.cleanup_ms(worker) - mk.time.now_ms()
    mk.task.with_timeout(math.max(0, left_ms), state.refund, state)
  end)
  -- This is closed before the deferred functions stop the process and update the record.
  local _ <close> = setmetatable({}, { __close = function() stopped_ms = mk.time.now_ms() end })
  local reason, output = run(worker, state)
  finished = true
  state:clear_losses() -- The attempt did not crash the node.
  return reason, output
end

local function backoff_ms(worker, count)
  return math.min(worker.restart_ms << math.min(count, 30), worker.restart_max_ms)
end

-- Suspends a worker after repeated node failures. The suspension lasts for avoid_ms, until the
-- worker's key is deleted, or until a probe shows that one of the nodes did not crash.
local function suspend(worker, state)
  local until_ms = state.suspended_until_ms -- cluster time
  if not until_ms then
    until_ms = mk.time.cluster_time_ms() + settings.avoid_ms
    mk.log.error("worker: suspended after repeated node failures", { worker = worker.name,
      losses = state.losses, retry_in_ms = settings.avoid_ms,
      resume_with = "moonkeeper kv del " .. state.key })
    state:write("given_up", { until_ms = until_ms })
  end
  while mk.time.cluster_time_ms() < until_ms do
    if state:fetch() == nil then
      mk.log.info("worker: resumed manually", { worker = worker.name })
      state:mark_healthy()
      return
    end
    state:review_losses()
    if state.losses < worker.give_up_after then
      mk.log.info("worker: resumed because a node was only unreachable", { worker = worker.name })
      return
    end
    mk.task.sleep(math.min(POLL_MS, math.max(1, until_ms - mk.time.cluster_time_ms())))
  end
  state.losses = worker.give_up_after - 1 -- one more attempt
end

local function supervise(owner, worker)
  if settings.prefix ~= "worker" then assert(mk.kv.protect(settings.prefix .. "/")) end
  probation.finish(worker.name) -- Clean up after any attempt that was killed when the lease expired.
  local state = attempts.new(owner, settings.prefix, worker)
  if worker.give_up_after > 0 and state.losses >= worker.give_up_after then
    suspend(worker, state)
  elseif state.losses > 1 then
    mk.log.warn("worker: delaying start after node failures", { worker = worker.name, losses = state.losses,
      retry_in_ms = backoff_ms(worker, state.losses - 1) })
    mk.task.sleep(backoff_ms(worker, state.losses - 1))
  end
  while true do
    local attempt = mk.task.spawn(run_attempt, worker, state)
    probe.track(worker.name, attempt, owner.token)
    local reason, output = assert(attempt:join())
    local wait_ms = backoff_ms(worker, state.failures - 1)
    mk.log.warn("worker: " .. reason,
      { worker = worker.name, failures = state.failures, retry_in_ms = wait_ms })
    mk.history.record("worker_exited", ("worker %s: %s"):format(worker.name, reason),
      { subject = worker.name, severity = "error" })
    state:record_exit(reason, output)
    if worker.give_up_after > 0 and state.failures >= worker.give_up_after then
      fail_over(owner, worker, reason)
      state.failures = 0
    end
    mk.task.sleep(wait_ms)
  end
end

probe.listen(settings.prefix)
monitor.start(settings.prefix)

mk.config.reconcile("workers", {
  start = function(worker)
    local stop = placement.start(settings.prefix, worker, supervise)
    monitor.add(worker.name)
    return { name = worker.name, stop = stop }
  end,
  stop = function(instance, is_removed)
    if is_removed then monitor.remove(instance.name) end
    instance.stop()
  end,
})
