-- Executes one attempt under its own lease, so that the attempt can continue after a leader change.
--
--   1. The leader offers the attempt to a node, which obtains a lease and replies with its ID.
--   2. The leader claims the attempt: one transaction, fenced by the leadership, marks the run as running
--      and attaches the job's active key to the lease.
--   3. The node starts the process when it sees the committed claim in the run's record.
--   4. After the process has exited, the node stores the result and releases the lease.
--
-- The active key therefore outlives the process, and no leader starts an attempt while it exists. A node that
-- gives up before step 3 says so in its result, because the claim may still be committed.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local results = require "cron.results"

local CLAIM_MS = 10000 -- time to wait for the claim
local RETRY_MS = 250
local OUTPUT_BYTES = 1024
local RENEWALS_PER_LEASE = 8

local Attempt = {}
Attempt.__index = Attempt

local attempt = {}

-- `offer` is { job, key, slot, attempt }, where `key` is that of the run's record.
function attempt.new(settings, options, offer)
  return setmetatable({
    prefix = settings.prefix, options = options, key = offer.key, slot = offer.slot, number = offer.attempt,
    stop_ms = options.stop_ms or settings.stop_ms,
    replied = mk.task.event(), -- set when the offer has been answered with `lease_id` or `refusal`
    wake = mk.task.event(), -- set when the attempt is claimed or must stop, or its process has exited
    -- `token` is the log index of the claim. `ending` is the first reason to end the attempt, and has the
    -- fields `state`, `reason`, `err` and `is_planned` of the result.
  }, Attempt)
end

-- Ends the attempt, unless it has already ended for another reason.
function Attempt:stop(ending)
  self.ending = self.ending or ending
  self.wake:set()
end

-- Follows the run's record, in which the leader claims the attempt and can later ask to stop it.
function Attempt:follow(changes)
  for ev in changes do
    local value = ev.value
    if type(value) == "table" and value.lease == self.lease.id and value.state == "running" then
      -- The leader replaces this reason if an operator has canceled the run.
      if value.kill then return self:stop { state = "killed", reason = "the next run was due" } end
      self.token = self.token or ev.version
      if not self.process then self.wake:set() end
    end
  end
end

-- Returns the process, or nil if the attempt was stopped while it was waiting for a process slot.
function Attempt:spawn()
  local name, number = self.options.name, tostring(self.number)
  self.may_have_started = true -- A cancellation can interrupt the call after the process has started.
  self.started_ms = mk.time.now_ms()
  local process, err = mk.job.spawn(self.options, {
    values = { job = name, slot = self.slot, attempt = number },
    env = { CRON_JOB = name, CRON_SLOT = self.slot, CRON_ATTEMPT = number,
      MOONKEEPER_FENCE = tostring(self.token) },
    stop_ms = self.stop_ms, tail_bytes = OUTPUT_BYTES,
    should_wait = function()
      self.started_ms = mk.time.now_ms() -- The duration excludes the wait.
      return not self.ending
    end,
  })
  if process then return process end
  if err.code ~= "busy" then error(err, 0) end
  self.may_have_started = false
end

-- Runs the program until the attempt has an ending, or its lease is lost.
function Attempt:execute()
  self.process = self:spawn()
  if not self.process or self.ending then return end
  self.wake:clear()
  mk.task.spawn(function()
    local status = self.process:wait()
    -- A process that was killed at the end of its lease has not failed.
    if not status or status.signal and not self.lease:valid() then return self.wake:set() end
    self:stop { state = status.code == 0 and "ok" or "failed" }
  end)
  local timeout_ms = self.options.timeout_ms
  if not self.wake:wait(timeout_ms) then
    self:stop { state = "timeout", reason = ("exceeded the time limit of %d ms"):format(timeout_ms) }
  end
end

function Attempt:describe_interruption()
  if self.lease:is_lost() then
    return { state = "interrupted", reason = mk.info().id .. " could not renew the lease of the run" }
  end
  local reason = "the cron application was stopped or restarted"
  return { state = "interrupted", reason = reason, is_planned = true }
end

-- Stops the process if necessary and returns the result of the attempt.
function Attempt:collect_result()
  self:stop(self:describe_interruption())
  local result = { slot = self.slot, is_unstarted = not self.may_have_started or nil }
  for name, value in pairs(self.ending) do result[name] = value end
  if self.process then
    local status = self.process:stop() or {}
    result.code, result.signal, result.output = status.code, status.signal, self.process:tail()
    result.duration_ms = mk.time.now_ms() - self.started_ms
  end
  return result
end

-- Tries to deliver the result. Returns false if a retry is needed.
function Attempt:try_report()
  if self.is_reported or not self.lease_id then return true end
  self.result = self.result or self:collect_result()
  local key = ("%s/results/%s/%d"):format(self.prefix, self.options.name, self.lease_id)
  self.is_reported = results.try_deliver(key, self.result)
  return self.is_reported
end

function Attempt:report()
  while not self:try_report() do mk.task.sleep(RETRY_MS) end
end

-- This function runs while the lease is held. A planned stop is reported before the lease is revoked, so that
-- the leader does not mistake it for a node failure.
function Attempt:work()
  mk.task.defer(function()
    if not self.lease:is_lost() then self:try_report() end
  end)
  -- The watch is opened before the reply, so that it cannot miss the claim.
  mk.task.spawn(self.follow, self, (mk.kv.watch(self.key)))
  self.lease_id = self.lease.id
  self.replied:set()
  if not self.wake:wait(CLAIM_MS) then
    self:stop { state = "interrupted", reason = "the leader did not confirm the start", is_planned = true }
  end
  if not self.ending then
    local ok, err = pcall(self.execute, self)
    mk.task.checkpoint() -- Raises an error if this task was canceled.
    if not ok and self.lease:valid() then
      self:stop { state = "failed", err = core.public_error("job " .. self.options.name, err) }
    end
  end
  self:report()
end

function Attempt:run()
  mk.task.defer(function() self.replied:set() end)
  local lease_ms, grace_ms = self.options.lease_ms, self.stop_ms + results.TIMEOUT_MS
  -- Only a stop after a failed renewal must fit in the TTL, and a long TTL would delay a failover.
  local ttl_ms = mk.lease.ttl_for(lease_ms, math.min(grace_ms, lease_ms))
  local lease, err = mk.lease.grant(ttl_ms,
    { grace_ms = grace_ms, stop_on_shutdown = false, renew_ms = lease_ms // RENEWALS_PER_LEASE })
  self.lease, self.refusal = lease, err and "cannot obtain a lease: " .. err
  if not lease then return end
  lease:run(self.work, self)
  self:report() -- A late result is still used to add the exit status and output to the record.
  -- After a loss of quorum, the new leader extends all leases. Revoke this attempt's lease so that it does
  -- not block the job unnecessarily.
  local result = self.result
  if lease:is_lost() and result and (result.code or result.signal or result.is_unstarted) then
    mk.raft.propose("kv", "lease_revoke", { id = lease.id })
  end
end

return attempt
