-- Runs a function under a lease. This module is the basis of mk.lock.with and mk.singleton.
--
-- The function runs in `lease.work`, a child of the calling task. Two daemon tasks, which survive
-- the caller's cancellation, manage the rest of the lease's lifecycle: the guard task stops the
-- work before the lease expires, and `lease.releaser` runs the cleanup commands and revokes the
-- lease.
--
-- The work is killed at lease:deadline_ms(), and its cleanup must end by lease:expiry_ms(). Each
-- renewal moves both.
local budget = require "moonkeeper.api.lease.budget"
local by_task = require "moonkeeper.api.lease.by_task"
local cleanup = require "moonkeeper.api.lease.cleanup"
local core = require "moonkeeper.core"
local fence = require "moonkeeper.api.lease.fence"
local holds = require "moonkeeper.api.lease.holds"
local task = require "moonkeeper.api.task"

local URGENT <const> = true -- The scheduler prefers an urgent task to ordinary ones.
local NOT_URGENT <const> = false
local KILL_NOW <const> = 0 -- An expiry in the past kills a task and its descendants.

--- The fields of a lease that this module maintains.
---@class lease.WorkFields
---@field work mk.Task?
---@field releaser mk.Task?
---@field scope integer? Process scope, which identifies the processes of the work.
---@field outer lease.Lease? Lease whose work encloses this lease's work.
---@field inner table<integer, lease.Lease> Leases whose `outer` is this one, by ID.
---@field stop_error mk.Error? Why the work must stop. The code is "fenced" after a loss.
---@field stopping_since_ms integer? When `stop_error` was set.
---@field results table? Packed results of the protected call of the function.
---@field is_work_finished boolean?
---@field has_returned_in_time boolean? True if the function has returned before any stop.
---@field has_ended_by_itself boolean? True once the work has ended, unless a stop has interrupted it.
---@field cleaned mk.TaskEvent? Set once the cleanup commands have succeeded or have run out of time.
---@field before_release fun()?
---@field released mk.Event Set once the releaser has revoked the lease or let it expire.

local SURVIVOR_POLL_MS = 50
-- If the lease is running out, the child tasks of the work leave this time to its deferred
-- functions.
local DEFERRED_RESERVE_MS = 50

local holder = {}

local running = {} -- leases with unfinished work or cleanup, by ID
local claiming = {} -- leases whose holder.claim() is in progress, by ID
local app_stop -- set to {at_ms, err, is_restart} when the app begins to stop

local function lost_error(lease)
  return core.error("fenced", lease.description .. " was lost")
end

-- Arranges for fn() to be called after the work and its cleanup, but before the revocation.
function holder.set_before_release(lease, fn)
  lease.before_release = fn
end

-- Has the guard task cancel the work, so that run() returns err. The error of the first call
-- counts.
function holder.stop(lease, err)
  lease.stop_error = lease.stop_error or err
  lease.stopping_since_ms = lease.stopping_since_ms or core.now_ms()
  lease.changed:set()
end

-- Cancels the work at once. It counts as lost unless it was already being stopped.
function holder.cancel(lease)
  holder.stop(lease, lost_error(lease))
  lease.work:cancel(lease.stop_error.message)
end

-- Waits until remaining_ms() reaches zero or the lease becomes invalid, and returns true. Returns
-- false if the work has finished first. remaining_ms() is called again whenever the lease changes.
local function wait_while_valid(lease, remaining_ms)
  while not lease.is_work_finished do
    lease.changed:clear()
    local wait_ms = lease:is_valid() and remaining_ms() or 0
    if wait_ms <= 0 then
      return true
    end
    lease.changed:wait(wait_ms)
  end
  return false
end

-- Waits for the end of the grace period. Returns false if the work has finished first. Each renewal
-- moves the lease's deadline, so that deadline cuts the period short only if the renewals fail.
local function wait_for_grace(lease)
  local end_ms = core.now_ms() + lease.grace_ms
  local function wait(reserve_ms)
    return wait_while_valid(lease, function()
      return math.min(end_ms, lease:deadline_ms() - reserve_ms) - core.now_ms()
    end)
  end
  if not wait(DEFERRED_RESERVE_MS) then
    return false
  end
  -- If child tasks have used up the grace period, this call kills them, and returns the extra time
  -- that the deferred functions of the work need. They get at most another grace period.
  end_ms = end_ms + math.min(core.extend_for_deferred(lease.work), lease.grace_ms)
  return wait(0)
end

-- Cancels the work after holder.stop(), or when only the grace period is left of the lease.
-- Kills the work if it outlasts that period.
local function guard(lease)
  local is_due = wait_while_valid(lease, function()
    if lease.stop_error then
      return 0
    end
    return lease:deadline_ms() - budget.grace_ms(lease, lease.cleanup_ms) - core.now_ms()
  end)
  if not is_due then
    return
  end
  holder.cancel(lease)
  if lease.grace_ms and wait_for_grace(lease) then
    lease:finish()
    core.set_expiry(lease.work, KILL_NOW)
  end
end

local function stop_if_expired(lease)
  if core.now_ms() >= lease:deadline_ms() then
    holder.stop(lease, lost_error(lease))
  end
end

-- A task stops waiting for an unkillable process after some time, so a process can survive the
-- work.
-- Returns false if one still exists at the expiry, in which case the lease must not be revoked.
local function wait_for_survivors(lease)
  while core.process_is_dying_in(lease.scope) and core.now_ms() < lease:expiry_ms() do
    core.sleep_until(core.now_ms() + SURVIVOR_POLL_MS)
  end
  return not core.process_is_dying_in(lease.scope)
end

-- Waits until the leases that the work has taken are released. Each wait can change `lease.inner`.
local function wait_for_inner_leases(lease)
  local _, inner = next(lease.inner)
  while inner do
    core.wait_task(inner.releaser)
    lease.inner[inner.id] = nil
    _, inner = next(lease.inner)
  end
end

-- Revokes the lease after its cleanup. After a planned stop or with cleanup commands, the release
-- is complete only once the cluster has answered. After a loss, the cluster is probably out of
-- reach.
local function revoke(lease, is_lost)
  local needs_confirmation = lease.stop_error or lease.proof
  if needs_confirmation and not is_lost then
    lease:await_revocation()
  else
    lease:send_revocation()
  end
end

-- Runs as `lease.releaser`. The order is: the work, the inner leases, the cleanup, the revocation.
local function release(lease)
  local guard_task = core.spawn(guard, lease)
  core.wait_task(lease.work)
  -- The guard is asked to return instead of being canceled. If the node were paused before a
  -- canceled guard ran again, that task would be reported as overdue.
  lease.is_work_finished = true
  lease.changed:set()
  stop_if_expired(lease)
  wait_for_inner_leases(lease)
  lease:finish()
  local is_lost = lease.stop_error and lease.stop_error.code == "fenced"
  local is_clean = cleanup.run_all(lease) and wait_for_survivors(lease)
  lease.cleaned:set()
  if lease.before_release then
    lease.before_release()
  end
  if is_clean then
    revoke(lease, is_lost)
  else
    -- Something of the work may be left, so the next holder has to wait for the expiry.
    core.sleep_until(lease:expiry_ms())
  end
  running[lease.id] = nil
  if lease.outer then
    lease.outer.inner[lease.id] = nil
  end
  lease.released:set()
  core.wait_task(guard_task) -- Returning would cancel it.
end

-- Runs as `lease.work`. Calls fn(...), and records how it ended for get_outcome().
local function work(lease, fn, ...)
  local results = table.pack(core.try(fn, ...))
  stop_if_expired(lease) -- The host may have canceled the work before the guard could run.
  local has_returned = results[1]
  lease.has_returned_in_time = has_returned and not lease.stop_error
  -- After a stop, run() returns `stop_error` instead of raising the function's error.
  if has_returned or not lease.stop_error then
    lease.results = results
  end
  if not has_returned then
    error(results[2], 0)
  end
  -- A task that returns nil and an error has its children canceled, so these two results are passed
  -- on.
  return results[2], results[3]
end

-- Starts the work and the releaser. Must be called inside core.call_atomic(), so that there is
-- never work without a releaser.
local function start(lease, fn, ...)
  lease.work = core.spawn_as("lease", work, lease, fn, ...)
  by_task[lease.work] = lease
  fence.enter_lease(lease.work, lease)
  lease.owner = lease.work
  lease.cleaned = task.event()
  lease.scope = lease.scope or core.process_scope()
  lease.releaser = core.start_daemon(release, lease)
  core.set_urgent(lease.work, NOT_URGENT)
  core.set_urgent(lease.releaser, URGENT)
  running[lease.id] = lease
  lease.outer = core.lookup_inherited(by_task)
  if lease.outer then
    lease.outer.inner[lease.id] = lease
  end
  lease:update_deadlines()
end

-- Returns the first result of propose(), which attaches `key` to a lease that has no work yet. A
-- proposal that fails, or that a shutdown interrupts, can still be committed and would block the
-- next holder. In those cases, the lease is revoked. Only a conflict proves that the key has not
-- been attached.
function holder.claim(lease, key, propose)
  lease.key = key
  claiming[lease.id] = lease
  local _ <close> = setmetatable({}, {
    __close = function()
      claiming[lease.id] = nil
    end,
  })
  local claim, err = propose()
  if err and err.code ~= "conflict" then
    lease:ensure_revocation()
  end
  return claim
end

-- Returns the error that keeps work from starting under the lease, or nil. A lease that is
-- requested after the app has begun to stop, for example by a shutdown hook, can still be used.
local function find_start_error(lease)
  if app_stop and lease.granted_ms < app_stop.at_ms then
    return app_stop.err
  end
  if lease:remaining_ms() <= budget.grace_ms(lease, 0) then
    return lost_error(lease)
  end
  return nil
end

-- Returns the results of holder.run() for finished work, or raises its error. `work_error` is the
-- error of the work's task, if that task has failed.
local function get_outcome(lease, work_error)
  local results = lease.results
  if not core.failed(lease.work) then
    return table.unpack(results, 2, results.n)
  end
  if core.outcome(lease.work) == "child_failed" then
    error(work_error, 0)
  end
  local has_raised = results and not results[1]
  if has_raised then
    error(results[2], 0)
  end
  if lease.stop_error then
    return nil, lease.stop_error
  end
  error(work_error, 0)
end

-- Returns the results of fn(...), or nil and an error if the lease was lost or the work was
-- stopped. Propagates errors raised by fn and uncaught errors of the tasks that it started.
function holder.run(lease, fn, ...)
  if lease.work then
    error("cannot run a second function under the same lease", 2)
  end
  local err = find_start_error(lease)
  if err then
    lease:__close()
    core.check()
    return nil, err
  end
  core.call_atomic(start, lease, fn, ...)
  local _, work_error = lease.work:join()
  local results = lease.results
  local was_stop_too_late = lease.has_returned_in_time and not core.failed(lease.work)
  lease.has_ended_by_itself = was_stop_too_late or not lease.stop_error
  if not core.failed(lease.work) then
    -- A lock that fn has returned is renewed only while it has a running owner. The caller takes it
    -- over before it waits for the cleanup, during which the lock could otherwise expire.
    holds.pass(lease.work, core.current(), fn, table.unpack(results, 2, results.n))
  end
  core.wait_task(lease.releaser)
  return get_outcome(lease, work_error)
end

function holder.is_app_stopping()
  return app_stop ~= nil
end

-- Returns true if the app is stopping and a new generation will replace it on this node.
function holder.is_app_restarting()
  return app_stop ~= nil and app_stop.is_restart
end

-- Stops the work under all of the app's leases and waits until those leases are released.
function holder.stop_all(err, is_restart)
  app_stop = { at_ms = core.now_ms(), err = err, is_restart = is_restart }
  -- No work can start under these, because a candidate checks is_app_stopping() after its claim.
  for _, lease in pairs(claiming) do
    lease:ensure_revocation()
  end
  -- The waits below yield, and each releaser removes its lease from `running`, so they use a copy.
  local leases = {}
  for _, lease in pairs(running) do
    leases[#leases + 1] = lease
  end
  for _, lease in ipairs(leases) do
    local may_finish = lease.outlasts_shutdown and err.code == "shutdown"
    if not may_finish then
      holder.stop(lease, err)
    end
  end
  for _, lease in ipairs(leases) do
    core.wait_task(lease.releaser)
  end
end

return holder
