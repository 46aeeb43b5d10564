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
--
-- An attempt goes through these phases:
--
--   leasing    the offer has not been accepted yet, so there is nothing to report
--   offered    the leader knows the lease, and no process has been started
--   starting   a process may exist; returns to "offered" if the node has no process slot
--   running    `process` is set
--   ended      `result` is set
--   reported   the result has been delivered or saved
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local results = require "cron.results"

local CLAIM_MS = 10000 -- time to wait for the claim
local SLOT_MS = 3000 -- time to wait for a process slot before returning the run to the leader
local RETRY_MS = 250
local OUTPUT_BYTES = 1024

local Attempt = {}
Attempt.__index = Attempt

-- `starved_ms` is the time at which an attempt on this node last gave up waiting for a process slot.
local attempt = { starved_ms = -math.huge }

-- `offer` is { job, slot, attempt }.
function attempt.new(settings, options, offer)
  return setmetatable({
    prefix = settings.prefix, options = options, slot = offer.slot, number = offer.attempt,
    stop_ms = options.stop_ms or settings.stop_ms, phase = "leasing",
    replied = mk.task.event(), -- set when the offer has been accepted or `refusal` has been set
    wake = mk.task.event(), -- set when the attempt is claimed or must stop, or its process has exited
    -- `token` is the log index of the claim. `ending` is the first reason to end the attempt, and has the
    -- fields `state`, `reason`, `err`, `canceled_by` and `is_planned` of the result.
  }, Attempt)
end

function Attempt:key_of(kind, id) return ("%s/%s/%s/%s"):format(self.prefix, kind, self.options.name, id) end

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

-- Starts the process, unless the attempt is stopped first or gets no process slot.
function Attempt:spawn()
  local name, number = self.options.name, tostring(self.number)
  self.phase, self.started_ms = "starting", mk.time.now_ms()
  local give_up_ms = self.started_ms + SLOT_MS
  local process, err = mk.job.spawn(self.options, {
    values = { job = name, slot = self.slot, attempt = number },
    env = { CRON_JOB = name, CRON_SLOT = self.slot, CRON_ATTEMPT = number,
      MOONKEEPER_FENCE = tostring(self.token) },
    stop_ms = self.stop_ms, tail_bytes = OUTPUT_BYTES,
    should_wait = function()
      self.started_ms = mk.time.now_ms() -- The duration excludes the wait.
      return not self.ending and self.started_ms < give_up_ms
    end,
  })
  if process then
    self.phase, self.process = "running", process
    return
  end
  if err.code ~= "busy" then error(err, 0) end
  if not self.ending then attempt.starved_ms = mk.time.now_ms() end
  self.phase = "offered"
  self:stop { state = "interrupted", reason = "the node had no process slot", is_planned = true }
end

-- Runs the program until the attempt has an ending, or its lease is lost.
function Attempt:execute()
  self:spawn()
  if self.ending then return end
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

-- Tells the attempt that its node is shutting down. If the attempt loses its lease from now on, the likely
-- cause is that the other nodes have been shut down too, so `ending` applies.
function Attempt:expect_shutdown(ending)
  if not self.process then return self:stop(ending) end
  if not self.lease:is_lost() then self.shutdown = ending end
end

function Attempt:describe_interruption()
  if self.shutdown then return self.shutdown end
  if self.lease and self.lease:is_lost() then
    return { state = "interrupted", reason = mk.info().id .. " could not renew the lease of the run" }
  end
  local reason = "the cron application was stopped or restarted"
  return { state = "interrupted", reason = reason, is_planned = true }
end

-- Stops the process if necessary and returns the result of the attempt.
function Attempt:collect_result()
  self:stop(self:describe_interruption())
  local result = { slot = self.slot, is_unstarted = self.phase == "offered" or nil }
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
  if self.phase == "leasing" or self.phase == "reported" then return true end
  if self.phase ~= "ended" then self.result, self.phase = self:collect_result(), "ended" end
  if not results.try_deliver(self:key_of("results", self.lease.id), self.result) then return false end
  self.phase = "reported"
  return true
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
  mk.task.spawn(self.follow, self, (mk.kv.watch(self:key_of("runs", self.slot))))
  self.phase = "offered"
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
  local grace_ms = self.stop_ms + results.TIMEOUT_MS
  local ttl_ms, renew_ms = mk.job.lease_timing(self.options.lease_ms, grace_ms)
  local lease, err = mk.lease.grant(ttl_ms,
    { grace_ms = grace_ms, stop_on_shutdown = false, renew_ms = renew_ms })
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
