-- This node's part in one singleton: it waits until it may claim the singleton, holds it for as long as it
-- can, and starts over. The state, as `moonkeeper status` shows it, is the first of these that applies:
--
--   stopping    holds the singleton and is stopping its work
--   starting    holds the singleton, whose function has declared that it is not working yet
--   running     holds the singleton
--   stopped     an operator has stopped the singleton
--   excluded    `nodes` or `labels` does not permit this node
--   unhealthy   the health check fails, or has not passed `rise` times yet
--   backoff     waits after an error, after resigning, or after the loss of nodes; see singleton.starts
--   draining    takes no new work, because the node is draining or shutting down
--   waiting     a deployment is adding or removing the singleton; see moonkeeper.succession
--   failing     fills a vacancy, but does not take the singleton from a holder; see singleton.failures
--   standby     ready
--
-- A draining node remains a fallback until its drain is complete. It takes the singleton back if no other
-- node is left to try.
--
-- Only the conditional write in campaign() and the lease make the holder exclusive. All other rules decide
-- placement, and are based on views that may be out of date.
local cleanup = require "moonkeeper.lease.cleanup"
local callback = require "moonkeeper.callback"
local core = require "moonkeeper.core"
local failures = require "moonkeeper.singleton.failures"
local health = require "moonkeeper.singleton.health"
local holder = require "moonkeeper.lease.holder"
local keys = require "moonkeeper.singleton.keys"
local kv = require "moonkeeper.kv"
local leases = require "moonkeeper.lease"
local nodes = require "moonkeeper.job.nodes"
local orders = require "moonkeeper.singleton.orders"
local outages = require "moonkeeper.singleton.outage"
local report = require "moonkeeper.singleton.report"
local reservation = require "moonkeeper.singleton.reservation"
local rivals = require "moonkeeper.singleton.rivals"
local stability = require "moonkeeper.job.stability"
local starts = require "moonkeeper.singleton.starts"
local succession = require "moonkeeper.succession"
local supervise = require "moonkeeper.supervise"
local task = require "moonkeeper.task"

local BACKOFF_MIN_MS, BACKOFF_MAX_MS = 1000, 10000
local RETRY_MS, RESIGN_MS = 100, 1000
local SEARCH_MAX_MS = 2000 -- longest pause of a draining holder in its search for a successor
local MOVE_MS = 3000 -- time for the target of a move to confirm that it is ready
local STAGGER_MAX_MS = 500 -- delay of the least preferred node at startup

local candidate = {}

local me = core.info().id

-- ---- state ---------------------------------------------------------------------------------------

local function is_stopped(self)
  return self.stopped or holder.is_app_stopping()
end

-- Returns the state that keeps this node from claiming the singleton and a description of it, or nil.
local function find_obstacle(self)
  if orders.get(self.name).is_stopped then
    return "stopped", "an operator has stopped it"
  end
  if self.user and not nodes.has_account(me, self.user) then
    return "excluded", ("the node does not allow the account %s"):format(self.user)
  end
  if not nodes.allows(self) then
    return "excluded", "the nodes or labels setting excludes the node"
  end
  if not self.healthy then
    return "unhealthy", self.check_failure
  end
  if self.backoff_reason then
    return "backoff", self.backoff_reason
  end
  local delay = starts.find_delay(self)
  if delay then
    return "backoff", delay
  end
  if core.is_node_stopping() then
    return "draining", "the node is shutting down"
  end
  -- Resuming a singleton after a restart of the app does not count as new work.
  if nodes.is_draining() and not reservation.is_own(self.name) then
    return "draining", "the node is draining"
  end
  if self.wait_reason then
    return "waiting", self.wait_reason
  end
end

local function is_preferred(self)
  return self.prefer[self.position] ~= nil
end

function candidate.state(self)
  local held = self.current
  if held and held.lease.stop_error then
    return "stopping"
  end
  if held then
    return held.working_since_ms and "running" or "starting"
  end
  local obstacle = find_obstacle(self)
  if obstacle then
    return obstacle
  end
  if failures.penalty(self, me) > 0 or is_preferred(self) and failures.get(self, me) then
    return "failing"
  end
  return "standby"
end

local function is_eligible(self)
  if not (keys.is_synced and orders.is_synced and nodes.is_synced()) or is_stopped(self) then
    return false
  end
  local obstacle = find_obstacle(self)
  if obstacle == "draining" then
    return self.is_fallback and not core.is_node_stopping()
  end
  return not obstacle
end

candidate.is_eligible = is_eligible

-- Returns the ID of a ready node that comes before this one in `prefer`, or nil.
local function find_preferred(self)
  for position = 1, self.position - 1 do
    local node = keys.get(self.name, "ready/" .. position)
    -- After a change of `prefer`, a holder remains announced at its old position.
    if node == self.prefer[position] then
      return node
    end
  end
end

-- Returns true if the singleton is vacant, and neither a reservation nor `prefer` gives it to another node.
local function can_claim(self)
  if keys.get(self.name, "holder") then
    return false
  end
  local reserved = reservation.get(self.name)
  if reserved then
    return reserved.node == me
  end
  return not find_preferred(self)
end

-- Returns the reason why the holder must release the singleton at once, or nil. A draining node keeps the
-- singleton until it has a successor, and `prefer` does not undo a move by an operator.
local function find_reason_to_release(self)
  if is_stopped(self) then
    return "the singleton was stopped"
  end
  local state, reason = find_obstacle(self)
  if state and state ~= "draining" then
    return reason
  end
  local preferred = not self.moved_by and find_preferred(self)
  return preferred and ("the preferred node %s is ready"):format(preferred) or nil
end

local function release(self, reason)
  holder.stop(self.current.lease, core.error("canceled", reason))
end

-- Keeps `last_holder` up to date. It describes the latest holder that this node knows of:
--
--   node, token   identity of the holder
--   has_ended     true once its key has been seen to be gone
--   is_pending    true from this node's own claim until the view contains it
--   is_recorded   true if it was this singleton object, which records its own release
local function track_holder(self)
  local node, token = keys.get(self.name, "holder")
  local last = self.last_holder
  if token and (not last or token > last.token) then
    self.last_holder = { node = tostring(node), token = token }
  elseif last and not token and not last.is_pending then
    if not last.has_ended and not last.is_recorded then
      report.vacancy(self, last)
    end
    last.has_ended = true
  elseif last and token == last.token then
    last.is_pending = false
  end
end

local function count_for_spreading(self)
  if self.stopped or self.is_idle or keys.get(self.name, "holder") or not nodes.allows(self) then
    return rivals.count(self, nil)
  end
  rivals.count(self, self.is_claiming and "claiming" or "vacant")
end

-- Returns the time within which the health check reacts to a fault.
local function detection_ms(self)
  return (self.fall + 1) * self.interval_ms
end

-- Returns true if the health check has confirmed the last failure while this node was a standby.
local function has_check_detected_failure(self)
  if self.healthy or not self.failed_ms or not self.failed_check_ms then
    return false
  end
  local delay_ms = self.failed_check_ms - self.failed_ms
  return delay_ms >= 0 and delay_ms <= detection_ms(self)
end

-- `rise` keeps a node that has just started or recovered from disturbing the work. It delays neither the
-- holder after a restart of its app, nor the first start, nor a node without failures in filling a vacancy.
local function is_one_check_enough(self)
  if reservation.is_own(self.name) then
    return true
  end
  if self.was_healthy or not keys.is_synced or keys.get(self.name, "holder") then
    return false
  end
  return not self.last_holder or not self.failed_check_ms
end

--- Reacts to a change of anything that the decisions of the candidate depend on.
function candidate.update(self)
  local order = orders.get(self.name)
  if order.version > self.order_version then
    self.failures, self.backoff_reason = 0, nil
  end
  self.order_version, self.is_idle = order.version, self.is_declared_idle or order.is_stopped or nil
  track_holder(self)
  failures.update(self)
  if has_check_detected_failure(self) then
    failures.clear(self)
  end
  -- A singleton that has never had a holder is new work.
  self.is_fallback = nodes.is_fallback()
    and not self.is_idle
    and not failures.is_futile_here(self)
    and (self.last_holder or failures.describe_latest(self, 0)) ~= nil
  if not self.healthy and self.has_passed and is_one_check_enough(self) then
    health.set(self, true)
  end
  local held, last = self.current, self.last_holder
  if held and (last.token ~= held.token or last.has_ended) then
    held.lease:finish(true) -- An administrator has deleted the holder key or revoked the lease.
  elseif held then
    local reason = find_reason_to_release(self)
    if reason then
      release(self, reason)
    elseif order.version > held.token and not held.lease.stop_error then
      held.pause_ms, held.successor = 0, { node = me, moved_by = self.moved_by }
      release(self, "an operator has restarted it")
    end
  end
  count_for_spreading(self)
  outages.update(self)
  if outages.is_unsettled(self) then
    self.unsettled:set()
  end
  self.changed:set()
  self.on_state()
end

--- Carries out `moonkeeper singletons reset`. `version` is that of its control record.
function candidate.reset(self, version)
  self.reset_version, self.failures, self.backoff_reason = version, 0, nil
  if self.last_lease then
    cleanup.clear_problems(self.last_lease)
  end
  candidate.update(self)
end

-- Waits until condition(self) is true. `ms` is an optional timeout.
local function wait_until(self, condition, ms)
  self.changed:wait_until(function()
    return condition(self)
  end, ms)
end

-- ---- holding -------------------------------------------------------------------------------------

local Held = {}
Held.__index = Held
Held.__name = "holder"

function Held:is_valid()
  return self.lease:is_valid()
end

function Held:remaining_ms()
  return self.lease:remaining_ms()
end

function Held:release()
  candidate.resign(self)
  return true
end

-- Releases the singleton gracefully. This node does not compete for it during the next pause_ms.
function candidate.resign(held, pause_ms, node)
  local moved_by = node == me and held.singleton.moved_by or nil -- A restart in place does not undo a move.
  held.pause_ms = pause_ms or RESIGN_MS
  held.successor = node and { node = node, moved_by = moved_by } or held.successor
  holder.stop(held.lease, core.error("canceled", "the holder resigned"))
end

-- Releases the singleton as an error would, for a cause that is not a defect of the script.
function candidate.fail(held, reason, must_move)
  if held.lease.stop_error then
    return
  end
  held.failure, held.failure_reason, held.must_move = reason, reason, must_move
  holder.stop(held.lease, core.error("canceled", reason))
end

function candidate.set_starting(held, is_starting, detail)
  if is_starting and held.working_since_ms then
    held.starting_since_ms = core.now_ms()
  end
  held.working_since_ms = not is_starting and (held.working_since_ms or core.now_ms()) or nil
  held.detail = detail
  candidate.update(held.singleton)
end

-- Returns the node on which the work was up before this attempt, if the work can return there.
local function find_predecessor(self, held)
  local node = held.predecessor
  if not node or self.stable_token == held.token or failures.get(self, node) then
    return nil
  end
  return rivals.can_take(self, node) and node or nil
end

function candidate.has_fallback(self)
  return self.current ~= nil and find_predecessor(self, self.current) ~= nil
    or rivals.has_fallback(self)
end

local function find_target(self, request)
  if not request.node then
    return rivals.find_successor(self, math.maxinteger)
  end
  return rivals.can_take(self, request.node) and request.node or nil
end

-- Carries out `moonkeeper singletons move`. The target may be slow to answer, or this node may not have seen
-- the end of its drain yet. A request is tried only briefly, because the operator is waiting for the outcome
-- and must not be surprised by a move at some later time.
local function move(self, held, request)
  local until_ms, node = core.now_ms() + MOVE_MS, find_target(self, request)
  while not node and core.now_ms() < until_ms do
    task.sleep(rivals.RECHECK_MS)
    if self.move_request ~= request or held.lease.stop_error then
      return
    end
    node = find_target(self, request)
  end
  if not node then
    return core.log(
      "warn",
      "cannot move the singleton: no node is ready",
      { singleton = self.name }
    )
  end
  held.successor = { node = node, moved_by = tostring(request.user) }
  release(self, ("%s moved it to %s"):format(request.user, node))
end

-- Releases the singleton at an operator's request, as soon as another node is ready to take it.
local function hand_over(self, held)
  local handled, pause_ms = nil, rivals.RECHECK_MS
  local function is_move_requested()
    return self.move_request ~= handled and (self.move_request or {}).token == held.token
  end
  while true do
    wait_until(self, function()
      return is_move_requested() or nodes.is_draining()
    end)
    if held.lease.stop_error then
      return
    end
    local drain_version = nodes.drain_version()
    if is_move_requested() then
      handled = self.move_request
      move(self, held, handled)
    elseif rivals.find_successor(self, drain_version or 0) and nodes.is_draining() then
      release(self, "the node is draining")
    else
      local reason = drain_version and failures.describe_latest(self, drain_version)
      held.drain_failure = reason and { version = drain_version, reason = reason }
      self.on_state()
      wait_until(self, is_move_requested, pause_ms)
      pause_ms = math.min(2 * pause_ms, SEARCH_MAX_MS)
    end
  end
end

-- Returns why the attempt counts as a failure, or nil. A health check that fails as soon as the node is the
-- holder may be one that always passes on a standby.
local function find_failure(self, held)
  if held.failure ~= nil then
    return held.failure_reason
      or held.error_text
      or core.public_error("singleton " .. self.name, held.failure)
  end
  if not self.healthy and (held.worked_ms or 0) <= detection_ms(self) then
    return self.check_failure
  end
end

local function record_failure(self, held)
  local reason = not held.has_failed and find_failure(self, held)
  if not reason then
    return
  end
  if core.now_ms() - (self.failed_ms or 0) >= failures.RECENT_MS then
    self.failures = 0
  end
  local is_relapse = self.failed_ms and core.now_ms() - self.failed_ms < stability.RELAPSE_MS
  held.has_failed, self.failed_ms = true, core.now_ms()
  self.metrics.failures_total:add(1)
  local has_stayed_up = self.stable_token == held.token
  if not failures.add(self, held, reason).stable_ms then
    self.failures = 0 -- The attempt was not futile.
  end
  held.is_retried = self.restart_in_place
    and has_stayed_up
    and self.healthy
    and not is_relapse
    and not held.must_move
  if held.is_retried then
    return reservation.make(self.name, me, self.moved_by)
  end
  local predecessor = find_predecessor(self, held)
  if predecessor then
    reservation.make(self.name, predecessor)
  end
end

-- Returns true if the app is being replaced or is applying settings. The other nodes learn only afterward
-- whether the singleton has been removed, and must not take it in the meantime.
local function may_return(self)
  return self.will_restart
    or holder.is_app_restarting()
    or self.stopped and core.is_deploying_settings()
end

-- Runs after the work and its cleanup, but before the lease is revoked. A reservation must be committed by
-- then, and a node that is shutting down exits right after the revocation.
local function before_release(self, held)
  local lease = held.lease
  starts.withdraw(self, held)
  record_failure(self, held)
  if held.failure ~= nil or not lease.stop_error then
    return
  end
  held.is_recorded = true
  -- The lease can also expire during a planned stop.
  if lease:is_lost() or core.now_ms() >= lease:expiry_ms() then
    return report.loss(self, held.token, lease)
  end
  report.release(self, held.token, lease.stop_error.message)
  if held.successor then
    reservation.make(self.name, held.successor.node, held.successor.moved_by)
  elseif may_return(self) and not held.pause_ms and self.healthy then
    reservation.make(self.name, me, self.moved_by)
  end
end

local function pause(self, reason, ms)
  self.backoff_reason = reason
  candidate.update(self)
  wait_until(self, function()
    return is_stopped(self) or not self.backoff_reason
  end, ms)
  self.backoff_reason = nil
end

local function back_off(self, held, reason)
  local what = (held.failure_reason and "failed: " or "raised an error: ") .. reason
  local delay_ms = math.min(BACKOFF_MIN_MS << math.min(self.failures, 10), BACKOFF_MAX_MS)
  if held.is_retried then
    delay_ms = 0
  end
  self.failures = self.failures + 1
  core.log(
    "error",
    "singleton failed",
    { singleton = self.name, err = held.failure, retry_in_ms = delay_ms }
  )
  pause(self, "it " .. what, delay_ms)
end

-- Runs the singleton's function until it fails or the lease is stopped. Sets held.failure in the first case.
local function run_function(self, held, where)
  local returned, run_error, stop_error = pcall(held.lease.run, held.lease, function()
    local _ <close> = setmetatable({}, {
      __close = function() -- The state has become "stopping".
        held.worked_ms = held.working_since_ms and core.now_ms() - held.working_since_ms
        candidate.update(self)
      end,
    })
    local _, failure, text = supervise(where, function()
      held.task = core.current()
      starts.record(self, held)
      held.working_since_ms = core.now_ms()
      callback.call(self.fn, held, self)
      task.event():wait() -- Keeps the singleton function's processes and timers running.
    end)
    held.failure, held.error_text = failure or "the function was canceled", text
  end)
  if returned then
    return stop_error
  end
  core.check()
  core.report_error(where, run_error)
  held.failure = held.failure or run_error
end

local function hold(self, lease, token, predecessor)
  local held =
    setmetatable({ token = token, lease = lease, key = keys.path(self.name, "holder") }, Held)
  local where = "singleton " .. self.name
  held.singleton, held.predecessor = self, predecessor
  held.working_since_ms, held.starting_since_ms = core.now_ms(), core.now_ms()
  lease:set_holder(held)
  lease.is_standby, lease.before_release = false, function()
    before_release(self, held)
  end
  report.acquisition(self, token)
  self.metrics.starts_total:add(1)
  -- The view may not contain the claim yet. Until it does, a missing holder key is not a deletion.
  if not self.last_holder or self.last_holder.token < token then
    self.last_holder = { node = me, token = token, is_pending = true }
  end
  self.last_holder.is_recorded = self.last_holder.token == token
  self.current, self.last_lease = held, lease
  candidate.update(self)
  local mover = core.spawn(hand_over, self, held)
  local stop_error = run_function(self, held, where)
  mover:cancel "the singleton was released"
  self.current, self.moved_by, self.is_claiming, self.active_ms = nil, nil, false, core.now_ms()
  record_failure(self, held) -- The error of a child task is known only now.
  local reason = held.failure ~= nil and find_failure(self, held) or stop_error.message
  if not held.is_recorded then
    report.release(self, token, reason, held.failure ~= nil)
  end
  if held.failure ~= nil then
    back_off(self, held, reason)
  else
    core.log("info", "singleton released", { singleton = self.name, reason = reason })
  end
  if held.pause_ms then
    pause(self, "it has resigned", held.pause_ms)
  end
end

-- ---- acquisition ---------------------------------------------------------------------------------

local function preempts(self)
  return is_preferred(self) and not failures.get(self, me) and not self.is_fallback
end

-- Announces that this node is ready, and waits until the node can claim the singleton or becomes ineligible.
-- Returns false if the announcement fails or the lease is lost.
local function wait_as_preferred(self, lease)
  if
    not kv.set(
      keys.path(self.name, "ready/" .. self.position),
      me,
      { lease = lease, reserve = true }
    )
  then
    return false
  end
  core.spawn(function()
    lease:wait_end()
    self.changed:set()
  end)
  wait_until(self, function()
    return can_claim(self) or not is_eligible(self) or not lease:is_valid()
  end)
  return lease:is_valid()
end

local function is_open(self)
  return is_eligible(self) and can_claim(self)
end

local function is_closed(self)
  return not is_open(self)
end

-- Waits for as long as a vacancy is better left to another node. Returns true if it is still open then.
local function wait_for_rivals(self)
  local deferral = { since_ms = core.now_ms() }
  while is_open(self) and not reservation.get(self.name) and rivals.should_defer(self, deferral) do
    self.active_ms = core.now_ms()
    wait_until(self, is_closed, rivals.RECHECK_MS)
  end
  return is_open(self)
end

-- Waits until no other version of the app keeps the singleton from starting, or until it is stopped.
local function wait_for_succession(self)
  if not self.is_declared then
    return
  end
  local function set_reason(reason)
    if reason == self.wait_reason then
      return
    end
    self.wait_reason = reason
    candidate.update(self)
  end
  succession.wait(self.title, function(ms, reason)
    set_reason(reason)
    wait_until(self, is_stopped, ms)
    return is_stopped(self)
  end)
  set_reason(nil)
end

-- Makes one attempt to acquire the singleton and, if successful, holds it for as long as possible.
local function campaign(self)
  wait_for_succession(self)
  if not is_eligible(self) then
    return
  end
  if not preempts(self) then
    if not core.status().leader_id then
      return -- The choice must be made when a claim can succeed.
    end
    if not wait_for_rivals(self) then
      return
    end
    self.is_claiming = true
    count_for_spreading(self)
  end
  local lease <close> = leases.grant(
    self.ttl_ms,
    { grace_ms = self.grace_ms, expiry_grace_ms = self.expiry_grace_ms, renew_ms = self.renew_ms }
  )
  if not lease then
    return
  end
  -- This precedes the claim, which can be committed long after it was proposed.
  if not self.is_exclusive then
    lease:waive_exclusivity()
  end
  lease.description, lease.is_standby = "the singleton " .. self.name, true
  lease.outlasts_election, lease.has_default_grace = self.outlasts_election, self.has_default_grace
  lease.has_default_ttl = self.has_default_ttl
  local predecessor = preempts(self) and keys.get(self.name, "holder") or nil
  if preempts(self) and not wait_as_preferred(self, lease) then
    return
  end
  if not is_open(self) then
    return
  end
  local reserved, key = reservation.get(self.name), keys.path(self.name, "holder")
  local claim = holder.claim(lease, key, function()
    return kv.set(key, me, { lease = lease, if_version = 0, reserve = true })
  end)
  if not claim then
    return
  end
  reservation.remove(self.name)
  self.moved_by = reserved and reserved.moved_by
  if self.moved_by then
    predecessor = reserved.from
  end
  if not orders.permits_start(self.name) then
    return
  end
  -- Only a check that follows the claim is certain to see a conflicting start.
  if self.is_declared and succession.find_obstacle(self.title) then
    return
  end
  -- If the app began to stop during the claim, the lease is already being revoked; see holder.stop_all().
  if not find_reason_to_release(self) then
    hold(self, lease, claim.index, predecessor)
  end
end

-- Returns true if the singleton is reserved for this node, but this node is not going to take it.
local function must_decline(self)
  if (reservation.get(self.name) or {}).node ~= me or not nodes.is_synced() then
    return false
  end
  -- During a rollout, a node that its old version excludes may be permitted by the new one.
  if not nodes.allows(self) then
    return reservation.is_own(self.name)
  end
  return find_obstacle(self) == "draining" or self.has_passed == false and not self.healthy
end

-- Gives up this node's reservation. If a new version has excluded this node, the reservation is passed to a
-- node that the version permits. Otherwise, a node that still runs the old version could take the singleton,
-- which would then have to move again.
local function decline(self)
  if nodes.allows(self) then
    return reservation.remove(self.name)
  end
  local permitted = rivals.find_successor(self, math.maxinteger)
  for _, node in ipairs(rivals.list(self)) do
    if not permitted and nodes.allows(self, node) then
      permitted = node
    end
  end
  if permitted then
    reservation.make(self.name, permitted)
  else
    reservation.remove(self.name)
  end
end

local function has_work(self)
  return is_stopped(self)
    or must_decline(self)
    or is_eligible(self) and (preempts(self) or can_claim(self))
end

local function is_reserved_or_stopped(self)
  return is_stopped(self) or reservation.get(self.name)
end

--- Runs until the singleton or the app is stopped.
function candidate.run(self)
  core.spawn(outages.monitor, self, find_obstacle, candidate.update)
  if self.check then
    core.spawn(health.monitor, self, candidate.update)
  end
  core.spawn(starts.sweep, self)
  candidate.update(self)
  wait_for_succession(self) -- A node that never campaigns must not take the wait for an outage either.
  wait_until(self, function()
    return is_eligible(self) or is_reserved_or_stopped(self)
  end)
  -- When all nodes start together, the most preferred one becomes the first holder.
  if self.position > 1 and not self.last_holder then
    local stagger_ms = math.min(self.interval_ms // 2, STAGGER_MAX_MS)
    wait_until(self, is_reserved_or_stopped, stagger_ms * (self.position - 1) // #self.prefer)
  end
  while true do
    wait_until(self, has_work)
    if is_stopped(self) then
      return
    end
    local retry_ms = core.now_ms() + RETRY_MS
    if must_decline(self) then
      decline(self)
    else
      campaign(self)
    end
    self.is_claiming, self.moved_by = false, nil
    candidate.update(self)
    wait_until(self, is_stopped, math.max(0, retry_ms - core.now_ms()))
  end
end

return candidate
