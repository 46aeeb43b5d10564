-- Renews a set of leases with as few log entries as possible.
--
-- Renewing early is always safe. When one lease is due, every lease that has waited for half of its
-- interval is therefore renewed by the same command. Each local deadline counts from the time at
-- which that command was sent.
--
-- An *ordinary* proposal completes only when this node applies it. A full or stalled disk can
-- prevent that, so retries are also sent as *remote* proposals, which the leader answers. A
-- *standby*, the lease of a lock or singleton that has not been acquired yet, does not use them,
-- because a node that cannot apply entries would not detect that it can take over.
--
-- A *bound* lease is released early by a proof: the node's exit proof, or the cleanup proof
-- `lease.proof` once a renewal has carried its hash. Leases of clients are not bound. A *relaxed*
-- lease, such as the lease of a waiter far back in a lock's queue, is renewed after between 1/3 and
-- 2/3 of its TTL.
local budget = require "moonkeeper.api.lease.budget"
local core = require "moonkeeper.core"
local task = require "moonkeeper.api.task"

local URGENT <const> = true -- The scheduler prefers an urgent task to ordinary ones.
local REVOKED <const> = true -- The cluster has ended the lease.

local COMBINING_KV_VERSION = 3 -- the first whose lease_keep takes a list
local COMBINED_MAX = 256 -- leases per command; see kv.sm.lua

local RETRY_MIN_MS = 10
local RETRIES_PER_TTL = 30
local TIMEOUTS_PER_TTL = 3
local JITTER_PRIME = 7919 -- scatters the renewals of leases with consecutive IDs

local can_combine = false -- true once the cluster has COMBINING_KV_VERSION

--- The fields of a lease that this module maintains.
---@class lease.RenewalFields
---@field method "propose"|"propose_remotely"|nil How the last successful renewal was sent.
---@field has_cleanup_proof boolean? True once a renewal has bound the lease to its cleanup proof.

--- The renewer's record of one lease.
---@class Renewal
---@field lease lease.Lease
---@field early_ms integer Time from which it joins the renewal of another lease.
---@field due_ms integer Time of its next renewal or retry.
---@field proposal mk.Task? The last ordinary proposal, until any request has succeeded.
---@field goes_alone boolean? Whether a combined renewal was rejected or did not find the lease.

---@class Renewer
---@field renewals table<integer, Renewal> Records by lease ID.
---@field count integer Number of those records.
---@field start_task function Starts `task`.
---@field task mk.Task? Task that sends the renewals. It exists while there are leases.
---@field wake_ms integer Time until which the task sleeps.
---@field changed mk.Event Wakes the task earlier.
local Renewer = {}
Renewer.__index = Renewer

-- Makes a lease due delay_ms after from_ms. From half of that delay on, it joins the renewal of
-- another.
---@param self Renewer
local function schedule(self, renewal, from_ms, delay_ms)
  -- An attempt at the end of the lease notices the expiry, and wakes the tasks that wait for it.
  renewal.due_ms = math.min(from_ms + delay_ms, renewal.lease.until_ms)
  renewal.early_ms = math.min(from_ms + delay_ms // 2, renewal.due_ms)
  if renewal.due_ms < self.wake_ms then
    self.changed:set()
  end
end

---@param self Renewer
local function schedule_next(self, renewal, renewed_ms)
  local lease = renewal.lease
  if lease.relaxed then
    local third_ms = lease.ttl_ms // 3
    local jitter_ms = lease.id * JITTER_PRIME % third_ms
    schedule(self, renewal, renewed_ms, third_ms + jitter_ms)
  else
    schedule(self, renewal, renewed_ms, budget.interval_ms(lease, lease.cleanup_ms))
  end
end

---@param self Renewer
local function schedule_retry(self, renewal, sent_ms)
  schedule(self, renewal, sent_ms, math.max(RETRY_MIN_MS, renewal.lease.ttl_ms // RETRIES_PER_TTL))
end

local function has_unsent_proof(lease)
  return lease.proof ~= nil and not lease.has_cleanup_proof
end

-- ---- requests -----------------------------------------------------------------------------------

-- Extends a lease after a successful request, which was sent at sent_ms and has asked for ttl_ms.
---@param self Renewer
local function record_success(self, renewal, method, sent_ms, ttl_ms)
  local lease = renewal.lease
  renewal.proposal = nil
  renewal.goes_alone = nil
  lease.method = method
  lease:extend(sent_ms + budget.local_ttl_ms(math.min(ttl_ms, lease.ttl_ms)))
  -- The terms of the lease may have changed while the request was in flight.
  if ttl_ms ~= lease.ttl_ms or has_unsent_proof(lease) then
    return schedule(self, renewal, sent_ms, 0)
  end
  schedule_next(self, renewal, sent_ms)
end

-- Sends the command for a batch, which is a list of Renewal records, and returns its results. The
-- command gets the longest timeout of any lease, and may wait for a shared disk write only if all
-- are relaxed.
local function propose(method, batch, args)
  local opts = { timeout_ms = 0, batchable = true }
  for _, renewal in ipairs(batch) do
    local lease = renewal.lease
    local timeout_ms = math.min(lease.ttl_ms // TIMEOUTS_PER_TTL, lease:remaining_ms())
    opts.timeout_ms = math.max(opts.timeout_ms, timeout_ms)
    opts.batchable = opts.batchable and lease.relaxed
  end
  return core.request(method, "kv", "lease_keep", args, opts)
end

---@param self Renewer
local function request_single(self, method, batch)
  local lease = batch[1].lease
  local sent_ms = core.now_ms()
  local ttl_ms = lease.ttl_ms
  local proof = lease.proof
  local args = { id = lease.id, ttl_ms = ttl_ms }
  if lease.is_bound and proof then
    args.proof = proof.hash
  end
  local reply = propose(method, batch, args)
  if not reply then
    return
  end
  if reply.ended then
    return lease:finish(REVOKED)
  end
  lease.has_cleanup_proof = lease.has_cleanup_proof or proof ~= nil
  record_success(self, batch[1], method, sent_ms, ttl_ms)
end

---@param self Renewer
local function request_combined(self, method, batch)
  local sent_ms = core.now_ms()
  local ids = {}
  local ttls_ms = {}
  for i, renewal in ipairs(batch) do
    ids[i] = renewal.lease.id
    ttls_ms[i] = renewal.lease.ttl_ms
  end
  local reply, err = propose(method, batch, { ids = ids, ttls_ms = ttls_ms })
  -- An operator may have installed a modified kv state machine, which has a high version but takes
  -- no lists. It rejects the command, and each lease is then renewed alone. Other errors wait for
  -- the retry.
  if not reply and err.code ~= "rejected" then
    return
  end
  -- This reply can overtake the log (src/node/requests/renewal_notices.h), so the node may still
  -- see the keys of a missing lease. A renewal of that lease alone reports its end in order.
  if reply and reply.missing then
    for _, position in ipairs(reply.missing) do
      batch[position].goes_alone = true
    end
  end
  for i, renewal in ipairs(batch) do
    if not reply or renewal.goes_alone then
      renewal.goes_alone = true
      schedule(self, renewal, sent_ms, 0)
    else
      record_success(self, renewal, method, sent_ms, ttls_ms[i])
    end
  end
end

-- Returns one batch for each command to send. The combined command has no field for a proof.
local function divide_into_batches(renewals)
  local batches = {}
  local combined = nil
  for _, renewal in ipairs(renewals) do
    if not can_combine or renewal.goes_alone or has_unsent_proof(renewal.lease) then
      batches[#batches + 1] = { renewal }
    elseif combined and #combined < COMBINED_MAX then
      combined[#combined + 1] = renewal
    else
      combined = { renewal }
      batches[#batches + 1] = combined
    end
  end
  return batches
end

-- Runs as a separate task for each command.
---@param self Renewer
local function request(self, method, batch)
  local sent_ms = core.now_ms()
  if #batch == 1 then
    request_single(self, method, batch)
  else
    request_combined(self, method, batch)
  end
  -- A success clears `proposal`, so a lease that still names this task has not been renewed. Its
  -- retry counts from the time of sending. A proposal that has timed out is thus replaced at once,
  -- and one is always waiting when an outage ends.
  for _, renewal in ipairs(batch) do
    if renewal.proposal == core.current() and not renewal.goes_alone then
      schedule_retry(self, renewal, sent_ms)
    end
  end
end

---@param self Renewer
local function send(self, method, renewals)
  for _, batch in ipairs(divide_into_batches(renewals)) do
    -- If the app has reached its limit of tasks, the leases wait for their retry.
    local is_started, sender = pcall(core.spawn, request, self, method, batch)
    local is_ordinary = method == "propose"
    if is_started and is_ordinary then
      for _, renewal in ipairs(batch) do
        renewal.proposal = sender
      end
    end
  end
end

-- ---- the loop -----------------------------------------------------------------------------------

-- Starts the requests for the leases that are due or can join them. Each of those leases is
-- scheduled for a retry in advance, which a success replaces. A lease has at most one ordinary
-- proposal in flight.
---@param self Renewer
local function attempt_renewals(self, now_ms)
  local ordinary = {}
  local remote = {}
  for _, renewal in pairs(self.renewals) do
    local lease = renewal.lease
    local ready_ms = can_combine and renewal.early_ms or renewal.due_ms
    local is_ready = ready_ms <= now_ms and lease:is_valid()
    if is_ready and lease.owner:is_done() then
      -- The lease is left to expire. A last visit at that time ends it locally.
      renewal.early_ms = lease.until_ms
      renewal.due_ms = lease.until_ms
    elseif is_ready then
      local proposal = renewal.proposal -- If there is one, this attempt is a retry.
      if proposal and lease.is_bound and not lease.is_standby then
        remote[#remote + 1] = renewal
      end
      if not proposal or proposal:is_done() then
        ordinary[#ordinary + 1] = renewal
      end
      schedule_retry(self, renewal, now_ms)
    end
  end
  send(self, "propose_remotely", remote)
  send(self, "propose", ordinary)
end

---@param self Renewer
local function find_earliest_due_ms(self)
  local earliest_ms = math.maxinteger
  for _, renewal in pairs(self.renewals) do
    if renewal.due_ms < earliest_ms then
      earliest_ms = renewal.due_ms
    end
  end
  return earliest_ms
end

-- Runs as a daemon task, so that renewal continues while the owners unwind and stop their work.
---@param self Renewer
local function renew_leases(self)
  while true do
    if not can_combine then
      local kv_version = core.request "kv_version" or 0
      can_combine = kv_version >= COMBINING_KV_VERSION
    end
    if find_earliest_due_ms(self) <= core.now_ms() then
      attempt_renewals(self, core.now_ms())
    end
    if self.count == 0 then
      break
    end
    self.wake_ms = find_earliest_due_ms(self)
    self.changed:clear()
    self.changed:wait(math.max(1, self.wake_ms - core.now_ms()))
  end
  self.task = nil
end

-- Renews a lease that has just been granted, until it ends or its owner has finished.
function Renewer:add(lease)
  if not self.task or self.task:is_done() then
    self.task = self.start_task(renew_leases, self)
    core.set_urgent(self.task, URGENT)
  end
  local renewal = { lease = lease }
  schedule_next(self, renewal, lease.granted_ms)
  self.renewals[lease.id] = renewal
  self.count = self.count + 1
end

-- Forgets a lease that has ended.
function Renewer:remove(lease)
  if not self.renewals[lease.id] then
    return
  end
  self.renewals[lease.id] = nil
  self.count = self.count - 1
  if self.count == 0 then
    self.changed:set()
  end
end

-- Makes a lease due at once.
function Renewer:hasten(lease)
  local renewal = self.renewals[lease.id]
  if renewal then
    schedule(self, renewal, core.now_ms(), 0)
  end
end

-- Returns a renewer whose task is started with start_task(fn, ...), which determines its
-- permissions.
return function(start_task)
  return setmetatable({
    start_task = start_task,
    renewals = {},
    count = 0,
    wake_ms = 0,
    changed = task.event(),
  }, Renewer)
end
