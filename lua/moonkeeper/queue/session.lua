-- A session is a lease that the attempts of one node share, so that renewals do not grow with their
-- number. When the lease ends, queue.recovery declares its attempts lost. A session exists only
-- while it has work.
--
-- Exclusive attempts run under the lease, and are stopped before it can expire. The others run
-- beside it: if it cannot be renewed in time, they continue, and the session moves them to a new
-- lease.
--
-- A session has these states:
--
--   waiting    It needs a lease. A session that is not exclusive returns here when its lease
--              becomes invalid.
--   open       `is_open`: it starts the attempts that the executor adds.
--   stopping   It is idle, has been canceled or has lost an exclusive lease, and concludes its
--              attempts.
--   ended      `has_ended`: the executor creates another session for further runs.
--
-- This session is unrelated to the session that deduplicates commands. queue.attempt defines
-- endings.
local core = require "moonkeeper.core"
local defaults = require "moonkeeper.api.lease.defaults"
local job = require "moonkeeper.work.job"
local lease = require "moonkeeper.api.lease"
local request_timeout = require "moonkeeper.api.lease.request_timeout"
local submit_event = require "moonkeeper.api.history.submit"
local task = require "moonkeeper.api.task"

local REPORT_MS = 1000 -- time to deliver results after a planned stop
local RETRY_MS = 250
local TTL_MIN_MS = 3000
local ADOPT_MAX = 100 -- attempts that one command moves to a new lease
local IDLE_MS = 60000 -- time for which a session without attempts keeps its lease
local EXCLUSIVE_IDLE_MS = 500 -- the same for an exclusive lease, which is renewed much more often

local me = core.info().id
local RESTARTED =
  { outcome = "interrupted", is_planned = true, error = "the app was stopped or restarted" }
local EXPIRED = { outcome = "interrupted", error = me .. " could not renew the lease of the run" }

---@class queue.Terms The settings that all attempts of a session have in common.
---@field is_exclusive boolean
---@field stop_ms integer Time that an attempt has to stop.
---@field cleanup_ms integer? Timeout of the cleanup command, if the attempts have one.
---@field lease_ms integer? If exclusive, the longest outage that the lease survives; nil for the default.
---@field stall_tolerance_ms integer? If exclusive, the tolerance that determines the default.
---@field move_after_ms integer? Otherwise, the time after a node's failure until its attempts may be lost.

---@class queue.Session
---@field executor queue.Executor
---@field terms queue.Terms
---@field is_exclusive boolean
---@field lease lease.Lease?
---@field previous_lease lease.Lease? The last lease that had to be replaced.
---@field attempts table<integer, queue.Attempt> Attempts whose results have not been delivered, by `number`.
---@field unstarted queue.Attempt[] Attempts that the session's task has yet to start.
---@field wake mk.TaskEvent
---@field used_ms integer Time from which the session counts as idle if it has no attempts.
---@field shutdown table? Ending of the interrupted attempts, once the node is shutting down.
---@field is_open boolean?
---@field has_ended boolean?
local Session = { REPORT_MS = REPORT_MS }
Session.__index = Session

---@param terms queue.Terms
function Session.new(executor, terms)
  return setmetatable({
    executor = executor,
    terms = terms,
    is_exclusive = terms.is_exclusive,
    attempts = {},
    unstarted = {},
    wake = task.event(),
    used_ms = core.now_ms(),
  }, Session)
end

--- Returns true if attempts may be claimed and started.
function Session:is_valid()
  -- A lease has a `stop_error` once the work under it has been told to stop.
  return self.is_open and self.lease:is_valid() and not self.lease.stop_error
end

--- Returns true if the attempts are being stopped because the lease could not be renewed. That
--- happens only to an exclusive session, because any other one takes a new lease.
function Session:is_lost()
  if not self.is_exclusive or not self.lease then
    return false
  end
  return self.lease:is_lost() or not self.lease:is_valid()
end

--- Sets the ending of the attempts that are interrupted from now on, unless the lease is already
--- lost.
function Session:begin_shutdown(ending)
  if not self:is_lost() then
    self.shutdown = ending
  end
end

--- Returns the ending of an attempt that has been canceled together with the session, or has lost
--- its lease.
---@param attempt queue.Attempt
function Session:describe_interruption(attempt)
  if self.shutdown then
    return self.shutdown
  end
  return attempt:is_lost() and EXPIRED or RESTARTED
end

--- Records an event if the end of a lease is the reason for an attempt's ending.
function Session:record_ending(run, ending)
  if ending ~= EXPIRED then
    return
  end
  -- A session that is not exclusive learns of the loss only after it has replaced the lease.
  local lost = self.previous_lease or self.lease
  submit_event {
    source = "script",
    kind = "run_interrupted",
    subject = run.kind,
    message = ("%s stopped %s"):format(me, self.executor.queue.hooks.describe(run)),
    lapse = {
      renewed_ms = lost.renewed_ms,
      setting = self.is_exclusive and "lease_ms" or "move_after_ms",
    },
  }
end

--- Passes an attempt to the session's task. Without a valid lease, the attempt ends as unstarted.
function Session:add(attempt)
  self.attempts[attempt.number] = attempt
  if not self:is_valid() then
    return attempt:conclude()
  end
  self.unstarted[#self.unstarted + 1] = attempt
  self.wake:set()
end

--- Forgets an attempt whose result has been delivered.
function Session:remove(attempt)
  self.attempts[attempt.number] = nil
  self.used_ms = core.now_ms()
  if not next(self.attempts) then
    self.wake:set()
  end
end

-- Returns the time for which the session is still needed, as far as is known now.
---@param self queue.Session
local function needed_ms(self)
  if self.executor.has_ended then
    return 0
  end
  if next(self.attempts) or self.executor.claiming[self] then
    return math.huge
  end
  local idle_ms = self.is_exclusive and EXCLUSIVE_IDLE_MS or IDLE_MS
  return self.used_ms + idle_ms - core.now_ms()
end

-- Starts attempts until the session is no longer needed or its lease is invalid.
---@param self queue.Session
local function serve_attempts(self)
  self.is_open = true
  self.used_ms = core.now_ms()
  self.executor:notify()
  repeat
    self.wake:wait(math.max(0, math.min(needed_ms(self), self.lease:remaining_ms())))
    self.wake:clear()
    local unstarted = self.unstarted
    self.unstarted = {}
    for _, attempt in ipairs(unstarted) do
      task.spawn(attempt.execute, attempt)
    end
  until needed_ms(self) <= 0 or not self.lease:is_valid()
  self.is_open = false
end

-- Stops and concludes all attempts. If the stop is planned, their results are delivered before the
-- lease is revoked, so that the other nodes do not mistake it for a failure of this node.
---@param self queue.Session
local function conclude_attempts(self)
  self.is_open = false
  core.cancel_children "the session has ended"
  core.join_children()
  for _, attempt in pairs(self.attempts) do
    attempt:conclude()
  end
  if next(self.attempts) and not self:is_lost() then
    self.executor:flush()
  end
end

--- Returns a lease with the terms of an exclusive session, or nil and an error.
---@param cleanup_ms integer? Time to reserve for cleanup commands.
function Session:grant_lease(cleanup_ms)
  local grace_ms = self.terms.stop_ms + REPORT_MS
  local timing = {}
  if self.terms.lease_ms then
    timing.ttl_ms, timing.renew_ms = job.lease_timing(self.terms.lease_ms, grace_ms, cleanup_ms)
    timing.expiry_grace_ms = grace_ms
  else
    timing = defaults.for_runs(grace_ms, cleanup_ms, self.terms.stall_tolerance_ms)
  end
  return lease.grant(timing.ttl_ms, {
    renew_ms = timing.renew_ms,
    grace_ms = grace_ms + (cleanup_ms or 0), -- The results are delivered after the cleanup.
    expiry_grace_ms = timing.expiry_grace_ms,
    stop_on_shutdown = false,
  })
end

-- Serves the attempts under a single lease. If none is granted, the session ends, and the executor
-- creates another one. The sleep limits the rate of these tries.
---@param self queue.Session
local function run_exclusive(self)
  self.lease = self:grant_lease(self.terms.cleanup_ms)
  if not self.lease then
    return task.sleep(RETRY_MS)
  end
  self.lease.shared_cleanup_ms = self.terms.cleanup_ms or 0
  self.lease:run(function()
    core.defer(function()
      conclude_attempts(self)
    end)
    serve_attempts(self)
    core.cancel_children "the session has ended" -- The lease would otherwise wait for the attempts.
  end)
end

-- Moves the attempts to the current lease, and stops any that have been declared lost in the
-- meantime. Returns false if a command has failed.
---@param self queue.Session
local function try_adopt(self)
  local attempts = {}
  for _, attempt in pairs(self.attempts) do
    attempts[#attempts + 1] = attempt
  end
  for first = 1, #attempts, ADOPT_MAX do
    local batch = table.move(attempts, first, first + ADOPT_MAX - 1, 1, {})
    local tokens = {}
    -- A run can have several attempts here if an earlier one was declared lost. The latest one
    -- counts.
    for _, attempt in ipairs(batch) do
      tokens[attempt.run.id] = math.max(tokens[attempt.run.id] or 0, attempt.run.token)
    end
    local reply = self.executor.store:propose("adopt", { lease = self.lease.id, attempts = tokens })
    if not reply then
      return false
    end
    for _, attempt in ipairs(batch) do
      if reply.lost[attempt.run.id] then
        attempt:stop(EXPIRED)
      end
    end
  end
  return true
end

-- Serves the attempts for as long as the session is needed, and replaces each lease that becomes
-- invalid.
---@param self queue.Session
local function run_nonexclusive(self)
  -- A lease is renewed after a third of its TTL, so at least two thirds remain when a node fails.
  -- Those two thirds must cover move_after_ms, so 60 s would require a TTL of 90 s.
  local ttl_ms = math.max(self.terms.move_after_ms * 3 // 2, TTL_MIN_MS)
  -- The attempts' requests outlast any stall that the lease survives.
  request_timeout.set_ttl(ttl_ms)
  core.extend_grace(self.terms.stop_ms + REPORT_MS)
  core.defer(function()
    conclude_attempts(self)
    if self.lease then
      self.lease:__close()
    end
  end)
  while needed_ms(self) > 0 do
    if not self.lease or not self.lease:is_valid() then
      self.previous_lease = self.lease or self.previous_lease
      self.lease = lease.grant(ttl_ms)
    end
    if self.lease and try_adopt(self) then
      serve_attempts(self)
    else
      task.sleep(RETRY_MS)
    end
  end
end

--- The function of the session's task.
function Session:run()
  core.defer(function()
    self.is_open = false
    self.has_ended = true
    -- The end of a lease kills the tasks under it before they can conclude.
    for _, attempt in pairs(self.attempts) do
      attempt:conclude()
    end
    self.executor:notify()
  end)
  if self.is_exclusive then
    run_exclusive(self)
  else
    run_nonexclusive(self)
  end
end

return Session
