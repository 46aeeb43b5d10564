-- worker: supervises programs that must run as a single instance in the cluster. See scripts/worker.md for
-- settings, keys and guarantees.
--
-- A worker that exits is restarted with exponential backoff. After repeated failures, it moves to another
-- node if that interrupts no other work. Its owner commits each state to the key worker/workers/NAME:
--
--   running    an attempt has begun; the record has a `pid` once the process exists
--   waiting    the process has exited, and the next attempt follows after the backoff
--   stopped    an operator has stopped the worker, or its owner has stopped the attempt gracefully
--   given_up   the worker is suspended, because nodes have repeatedly failed while it was starting
--
-- A new owner starts an attempt from any state, unless the worker is suspended or an operator has stopped it.
--
-- On the owner, in addition to the supervision loop in this file:
--   worker.attempts    the record, whose counters survive a node crash
--   worker.probation   serialized startup, to identify a worker that crashes nodes
--   worker.failover    choice of another node for a failing worker
--
-- On every node:
--   worker.placement   ownership of a worker, through the leadership or a singleton
--   worker.orders      an operator's orders to stop, start or restart a worker
--   worker.handover    what a drain waits for after a worker has left this node
--   worker.trial       what the trial of a deployment waits for
--   worker.roster      the workers and processes of this node, as shown in its status
--   worker.probe       queries about the workers that a node is running
--   worker.monitor     health problems and metrics
--
-- In the client:
--   worker.commands    the `moonkeeper workers` subcommands
local mk = require "moonkeeper"
local attempts = require "worker.attempts"
local failover = require "worker.failover"
local handover = require "worker.handover"
local monitor = require "worker.monitor"
local orders = require "worker.orders"
local placement = require "worker.placement"
local probation = require "worker.probation"
local probe = require "worker.probe"
local roster = require "worker.roster"
local trials = require "worker.trial"

local POLL_MS = 1000 -- interval for checking whether a suspension or a drain has ended
local RESTART_MAX_MS = 10000
local OUTPUT_BYTES = 1024
local TRIAL_EXITS = 2 -- consecutive exits that fail the trial of a deployment

local settings = mk.config.declare {
  prefix = { type = "string", min = 1, default = "worker" },
  avoid_ms = { type = "integer", min = 0, default = 600000 },
  workers = { type = "table", required = true, min = 1, unique = "name", items = {
    type = "table", check = placement.find_error, fields = mk.job.fields {
      name = { type = "string", required = true, max = 56, format = "name" },
      sticky = { type = "boolean" },
      lease_ms = mk.job.setting "lease_ms",
      stop_ms = mk.job.setting "stop_ms",
      missing_secret = mk.job.setting "missing_secret",
      restart_ms = { type = "integer", min = 1, default = 500 },
      restart_max_ms = { type = "integer", min = 1 },
      well_after_ms = { type = "integer", min = 1, default = 10000 },
      give_up_after = { type = "integer", min = 0, default = 5 },
      fails_trial = { type = "boolean", default = true },
    },
  } },
}

-- Attempts ----------------------------------------------------------------------------------------

-- Runs the worker until it exits. Returns { reason, output, has_started, was_healthy }.
local function run(worker, state, attempt)
  state:begin()
  local process, err = mk.job.spawn(worker, { tail_bytes = OUTPUT_BYTES, should_wait = function()
    if not attempt.is_queued then state:write("running", { is_queued = true }) end
    attempt.is_queued = true
    return true
  end })
  trials.note_attempt(worker.name)
  if not process then
    return { reason = worker.missing_secret or mk.config.redact("worker " .. worker.name, err) }
  end
  state.owner.process = process
  roster.set_process(attempt, process)
  mk.log.info("worker: started", { worker = worker.name, pid = process.pid, token = state.owner.token })
  state:write("running", { pid = process.pid })
  local status = process:wait(worker.well_after_ms)
  local was_healthy = not status
  if was_healthy then
    state:forget_failures()
    state:write("running", { pid = process.pid })
    probation.finish(worker.name)
    failover.clear(settings, state)
    status = process:wait()
    state.failures = 1
  end
  return { reason = mk.job.describe_exit(status), output = process:tail(), has_started = true,
    was_healthy = was_healthy }
end

-- Runs one attempt. An attempt that is stopped gracefully does not count as a failure. Must be called in a
-- dedicated task.
local function run_attempt(worker, state)
  local attempt = roster.begin_attempt(worker.name, state.owner.token)
  probation.begin(worker.name, state.losses)
  local exit
  mk.task.defer(function()
    if exit or state.owner.is_lost() then return end
    -- The write is retried indefinitely, and exceeding the grace period would be a script error.
    local left_ms = attempt.stopped_ms + placement.cleanup_ms(worker) - mk.time.now_ms()
    mk.task.with_timeout(math.max(0, left_ms), state.refund, state)
  end)
  -- This is closed before the deferred functions stop the process and update the record.
  local _ <close> = setmetatable({}, { __close = function() roster.set_stopping(attempt) end })
  exit = run(worker, state, attempt)
  state:clear_losses() -- The attempt did not crash the node.
  return exit
end

-- Supervision -------------------------------------------------------------------------------------

local function backoff_ms(worker, count)
  local max_ms = worker.restart_max_ms or math.max(RESTART_MAX_MS, worker.restart_ms)
  return mk.job.backoff_ms(worker.restart_ms, max_ms, count)
end

-- Suspends a worker after repeated node failures. The suspension lasts for avoid_ms, until an
-- operator gives an order or deletes the worker's key, or until a probe shows that a node did not crash.
local function suspend(worker, state)
  trials.note_attempt(worker.name)
  local until_ms = state.suspended_until_ms -- cluster time
  if not until_ms then
    until_ms = mk.time.cluster_time_ms() + settings.avoid_ms
    mk.log.error("worker: suspended after repeated node failures", { worker = worker.name,
      losses = state.losses, retry_in_ms = settings.avoid_ms,
      resume_with = orders.format_command("start", worker.name) })
    state:write("given_up", { until_ms = until_ms })
  end
  while mk.time.cluster_time_ms() < until_ms do
    if state:fetch() == nil then
      mk.log.info("worker: resumed manually", { worker = worker.name })
      state:forget_failures()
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

-- Records and reports an exit. Returns the delay before the next attempt.
local function handle_exit(worker, state, exit)
  local trial = mk.health.trial()
  state:record_exit(exit.reason, exit.output, trial)
  local wait_ms = backoff_ms(worker, state.exits)
  mk.log.warn("worker: " .. exit.reason,
    { worker = worker.name, failures = state.failures, retry_in_ms = wait_ms })
  local message = ("worker %s: %s"):format(worker.name, exit.reason)
  mk.history.record("worker_exited", message, { subject = worker.name, severity = "error" })
  if worker.fails_trial and state.trial and (not exit.has_started or state.exits >= TRIAL_EXITS) then
    trial:fail(message .. "; set fails_trial = false to deploy a failing worker")
  end
  return wait_ms
end

local function keep_running(worker, state)
  if worker.give_up_after > 0 and state.losses >= worker.give_up_after then
    suspend(worker, state)
  elseif state.losses > 1 then
    mk.log.warn("worker: delaying start after node failures", { worker = worker.name, losses = state.losses,
      retry_in_ms = backoff_ms(worker, state.losses) })
    mk.task.sleep(backoff_ms(worker, state.losses))
  end
  while true do
    local exit = assert(mk.task.spawn(run_attempt, worker, state):join())
    local wait_ms = handle_exit(worker, state, exit)
    failover.retry(settings, worker, state, wait_ms, exit.was_healthy)
  end
end

local function obey(worker, state, order, was_stopped)
  -- A stopped worker may have been left on a drained node.
  while was_stopped and not order.is_stopped and mk.job.is_draining() do mk.task.sleep(POLL_MS) end
  if order.version ~= state.order then state:accept_order(order.version) end
  if order.is_stopped then return state:write "stopped" end
  keep_running(worker, state)
end

-- Runs for as long as this node owns the worker. A stopped worker keeps its owner, which confirms each order.
local function supervise(owner, worker)
  if settings.prefix ~= "worker" then assert(mk.kv.protect(settings.prefix .. "/")) end
  probation.finish(worker.name) -- Clean up after any attempt that was killed when the lease expired.
  local state = attempts.new(owner, settings.prefix, worker)
  local order, was_stopped = orders.fetch(worker.name), false
  while true do
    local task = mk.task.spawn(obey, worker, state, order, was_stopped)
    orders.wait_change(worker.name, order, function()
      state:accept_order(state.order)
      return not roster.has_attempt(worker.name) -- A reset ends a delay, but never a process.
    end)
    task:cancel "an operator has given a new order"
    task:wait()
    roster.wait_stopped(worker.name)
    was_stopped = order.is_stopped or was_stopped and state.order ~= order.version
    order = orders.fetch(worker.name)
  end
end

handover.start(settings.prefix) -- This also starts the view of the nodes.
orders.start(settings.prefix)
roster.start(settings.prefix)
probe.listen(settings.prefix)
monitor.start(settings.prefix)
trials.start(settings.prefix)

mk.config.reconcile("workers", {
  start = function(worker)
    local stop, place = placement.start(settings.prefix, worker, supervise)
    roster.add(worker.name, placement.describe(worker))
    monitor.add(worker)
    handover.add(worker)
    trials.add(worker)
    return { name = worker.name, worker = worker, stop = stop, place = place }
  end,
  place = function(instance, new)
    if not instance.place or not instance.place(new) then return false end
    roster.add(instance.name, placement.describe(instance.worker))
    return true
  end,
  -- Waiting for the process keeps the trial of a deployment from ending before the new command has run.
  stop = function(instance, is_removed)
    if is_removed then
      monitor.remove(instance.name)
      roster.remove(instance.name)
      handover.remove(instance.name)
      trials.remove(instance.name)
    end
    instance.stop(is_removed)
    roster.wait_stopped(instance.name)
  end,
})
