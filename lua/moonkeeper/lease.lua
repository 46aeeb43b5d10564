-- mk.lease: leases, whose attached keys are deleted on expiration.
--
-- The kv state machine expires a lease one TTL after its last renewal. It measures cluster time,
-- which pauses during elections. The owner measures from the moment it sent the renewal and uses
-- only 90% of the TTL. The lease therefore expires locally first, provided that clock rates differ
-- by less than 10%.
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local options = require "moonkeeper.options"
local raft = require "moonkeeper.raft"
local task = require "moonkeeper.task"

local lease = {}

local Lease = {}
Lease.__index = Lease
Lease.__name = "lease"

local function safe_ttl_ms(ttl_ms) return ttl_ms - ttl_ms // 10 end

function Lease:remaining_ms()
  return self.expired and 0 or math.max(0, self.until_ms - core.now_ms())
end

-- Returns true if the lease is guaranteed to be valid. An invalid lease never becomes valid again.
function Lease:valid()
  if not self.expired and core.now_ms() >= self.until_ms then self:finish() end
  return not self.expired
end

function Lease:finish()
  self.expired = true
  self.ended:set()
end

-- Waits until the lease becomes invalid. Returns false on timeout.
function Lease:wait_end(ms) return self.ended:wait(ms) end

-- Returns the earliest local deadline of this lease and its enclosing leases.
function Lease:deadline_ms()
  return self.outer and math.min(self.until_ms, self.outer:deadline_ms()) or self.until_ms
end

local function update_deadline(process)
  core.process_set_deadline(process.handle, process.lease:deadline_ms())
end

-- Attempts one renewal with a timeout of a third of the TTL. Returns the delay before the next
-- attempt.
local function renew(self)
  local requested_ms = core.now_ms()
  local reply = raft.propose("kv", "lease_keep", { id = self.id, ttl_ms = self.ttl_ms },
    { timeout_ms = math.min(self.ttl_ms // 3, self:remaining_ms()), batchable = self.relaxed })
  if reply and reply.ended then
    self:finish()
  elseif reply then
    self.until_ms = requested_ms + safe_ttl_ms(self.ttl_ms)
    for _, process in ipairs(self.processes) do update_deadline(process) end
  end
  if not reply then return math.max(10, self.ttl_ms // 30) end
  local jitter_ms = self.relaxed and self.id * 7919 % (self.ttl_ms // 3) or 0 -- jitter
  return self.ttl_ms // 3 + jitter_ms
end

-- Runs as a daemon task so that renewal continues while the owner unwinds and stops its work. After
-- the owner finishes, the loop waits for the lease to expire and wakes any waiters.
local function renew_loop(self)
  local pause_ms = self.ttl_ms // 3
  while self:valid() do
    self.changed:clear()
    self.changed:wait(math.max(1, math.min(pause_ms, self:remaining_ms())))
    if not self:valid() then return end
    pause_ms = self.owner:done() and self.ttl_ms or renew(self)
  end
end

local function track_process(self, process)
  local running = { process }
  for _, other in ipairs(self.processes) do
    if not other.exited.is_set then running[#running + 1] = other end
  end
  self.processes = running
end

-- Arranges for a process to be killed when this lease or an enclosing lease expires. The guardian
-- enforces the deadline, even if the node hangs or crashes.
function Lease:bind_process(process)
  process.lease = self
  local current = self
  while current do
    track_process(current, process)
    current = current.outer
  end
  update_deadline(process)
end

-- Changes the TTL. If `relaxed` is set, renewals are less frequent. A shorter TTL takes effect
-- locally right away, because the cluster may apply it before the reply arrives.
function Lease:set_ttl(ttl_ms, relaxed)
  if ttl_ms == self.ttl_ms then return end
  self.ttl_ms, self.relaxed = ttl_ms, relaxed
  self.until_ms = math.min(self.until_ms, core.now_ms() + safe_ttl_ms(ttl_ms))
  self.changed:set()
end

-- Transfers ownership to the current task and nests the lease inside `outer`.
function Lease:adopt(outer) self.owner, self.outer = core.current(), outer end

-- Revokes the lease and deletes its keys.
function Lease:revoke()
  self:finish()
  self.renewer:cancel("lease revoked")
  local revoked, err = raft.propose("kv", "lease_revoke", { id = self.id })
  if not revoked then return nil, err end
  return true
end

-- Revokes the lease asynchronously, because a canceled task cannot wait.
function Lease:__close()
  if self.expired then return end
  self:finish()
  self.renewer:cancel("lease closed")
  core.notify("propose", "kv", "lease_revoke", { id = self.id }, {})
end

-- Creates a lease that is renewed for as long as the calling task runs.
function lease.grant(ttl_ms, opts)
  if math.type(ttl_ms) ~= "integer" then error("grant(ttl_ms): ttl_ms must be an integer", 2) end
  names.check_options(opts, options.propose, 2)
  local requested_ms = core.now_ms()
  local granted, err = raft.propose("kv", "lease_grant", { ttl_ms = ttl_ms }, opts)
  if not granted then return nil, err end
  local self = setmetatable({
    id = granted.id,
    ttl_ms = ttl_ms,
    until_ms = requested_ms + safe_ttl_ms(ttl_ms),
    ended = task.event(),
    changed = task.event(),
    processes = {},
    owner = core.current(),
  }, Lease)
  self.renewer = core.spawn_daemon(renew_loop, self)
  return self
end

-- Returns {id, ttl_ms, remaining_ms, owner, count, keys, index}, or nil for an unknown lease.
function lease.get(id, opts)
  names.check_options(opts, options.query, 2)
  local found, err = raft.query("kv", "lease", { id = id, keys = true }, opts)
  if not found then return nil, err end
  return found.id and found
end

return lease
