-- Gives an attempt its own lease, which it needs for a cleanup command (api/lease/shared.lua).
--
-- The lease is an inner lease of the session's. The attempt's work is already running, so the work
-- of the lease only stands in for it: it ends when the attempt's work ends, and stops that work if
-- it is stopped itself.
local by_task = require "moonkeeper.api.lease.by_task"
local core = require "moonkeeper.core"
local shared = require "moonkeeper.api.lease.shared"
local task = require "moonkeeper.api.task"

--- The fields of an attempt that this module maintains.
---@class own_lease.Fields
---@field share shared.Run? Set if the attempt is exclusive.
---@field lease lease.Lease? The attempt's own lease.
---@field lease_request { done: mk.TaskEvent, err: mk.Error? }? The grant that is in progress.

local own_lease = {}

---@async
---@param attempt queue.Attempt
---@param lease lease.Lease
local function stand_in(attempt, lease)
  local work = assert(attempt.work)
  core.defer(function()
    if not work:is_done() then
      attempt:stop(attempt.session:describe_interruption(attempt))
      core.wait_task(work)
    end
  end)
  attempt.lease = lease
  attempt.share:set_lease(lease)
  attempt.lease_request.done:set()
  core.wait_task(work)
end

-- Runs as a daemon task, because the attempt's work would wait for a child.
---@async
---@param attempt queue.Attempt
---@param cleanup_ms integer
local function hold(attempt, cleanup_ms)
  local request = assert(attempt.lease_request)
  core.defer(function()
    attempt.lease_request = nil
    request.done:set()
  end)
  local session = attempt.session
  by_task[core.current()] = session.lease -- The grant thus waits through a tolerated stall.
  local lease, err = session:grant_lease(cleanup_ms)
  if lease then
    lease.description = attempt.executor.queue.hooks.describe(attempt.run)
    lease.scope = attempt.share.scope
    err = select(2, lease:run(stand_in, attempt, lease))
  end
  request.err = err
end

--- Returns the own lease of an exclusive attempt, or nil and an error. The first call takes it.
---@async
---@param attempt queue.Attempt
---@param cleanup_ms integer Time limit of the first cleanup command.
---@return lease.Lease?, mk.Error?
function own_lease.ensure(attempt, cleanup_ms)
  local request = attempt.lease_request
  if not request and not attempt.lease then
    request = { done = task.event() }
    core.call_atomic(function()
      attempt.lease_request = request
      core.start_daemon(hold, attempt, cleanup_ms)
    end)
  end
  if attempt.lease or not request then
    return attempt.lease
  end
  request.done:wait()
  if attempt.lease then
    return attempt.lease
  end
  return nil, request.err or core.error("shutdown", "the app is stopping")
end

--- Lets the work of an exclusive attempt, which has not run yet, take its own lease.
---@param attempt queue.Attempt
function own_lease.offer(attempt)
  attempt.share = shared.enter(assert(attempt.work), function(cleanup_ms)
    return own_lease.ensure(attempt, cleanup_ms)
  end)
end

return own_lease
