-- mk.singleton: runs a function on at most one healthy node.
--
--   lock/singleton/NAME/holder        the holder's node ID; the key's creation index is the fencing token
--   lock/singleton/NAME/ready/RANK    exists while the node at this position of `prefer` is eligible
--
-- A node attaches both keys to the same lease. If the holder key does not exist, the node claims it unless a
-- higher-ranked node is ready. The holder resigns when a higher-ranked node becomes ready. Nodes that are not
-- listed in `prefer` do not write any keys while they wait.
local budget = require "moonkeeper.lease.budget"
local core = require "moonkeeper.core"
local holder = require "moonkeeper.lease.holder"
local kv = require "moonkeeper.kv"
local leases = require "moonkeeper.lease"
local names = require "moonkeeper.names"
local raft = require "moonkeeper.raft"
local submit_event = require "moonkeeper.history.submit"
local supervise = require "moonkeeper.supervise"
local task = require "moonkeeper.task"

local TTL_MS, GRACE_MS, INTERVAL_MS, RISE, FALL = 10000, 2000, 1000, 2, 2
local BACKOFF_MIN_MS, BACKOFF_MAX_MS = 1000, 60000
local RETRY_MS, WATCH_MS, CONFIRM_MS, RESIGN_MS = 100, 30000, 1000, 1000
-- A problem is reported if the singleton has had no holder for this period plus the time required for health
-- checks.
local NO_HOLDER_MS = 3000
local NO_HOLDER_REMEDY = "Make sure that the cluster has a quorum and that one node passes the health check"
local NAME_BYTES_MAX = 200

local singletons = {} -- this application's singletons, in creation order

-- ---- status --------------------------------------------------------------------------------------

local function state_of(self)
  return self.current and "running" or not self.healthy and "unhealthy" or self.failure and "backoff"
    or "standby"
end

local function publish()
  local list = core.array {}
  for i, self in ipairs(singletons) do
    local record = self.records.holder or {}
    list[i] = { name = self.name, state = state_of(self), holder = record.value, token = record.created }
  end
  core.publish_status("singletons", list)
end

-- Returns a problem description and an optional remedy if the singleton appears to have no holder, or nil
-- otherwise. The local copy of the holder key alone is insufficient, because a node with a hung disk or
-- without a leader does not learn of a new holder.
local function describe_missing_holder(self)
  local record = raft.query("kv", "get", { key = self.prefix .. "holder" }, { timeout_ms = CONFIRM_MS })
  if self.current or record and record.value and record.value ~= self.node then return nil end
  if record then
    local reason = not self.healthy and self.check_failure or self.failure
      or record.value and "the lease of a previous process has not expired yet"
      or "its lease is unavailable"
    return ("singleton %s is not running on any node; on this node, %s"):format(self.name, reason),
      record.value and self.healthy and not self.failure and "Wait until the lease expires" or nil
  end
  local health = core.request "health"
  return health and not health.has_leader
    and ("singleton %s may not be running; this node has no leader"):format(self.name) or nil
end

local function monitor_holder(self)
  local key, held_ms = "singleton/" .. self.name, core.now_ms()
  local _ <close> = setmetatable({}, { __close = function() core.health.clear(key) end })
  local limit_ms = NO_HOLDER_MS + (self.check and self.rise * self.interval_ms or 0)
  while true do
    local node = self.records.holder and self.records.holder.value
    if self.current or node and node ~= self.node then held_ms = core.now_ms() end
    local cause, remedy
    if core.now_ms() - held_ms >= limit_ms then cause, remedy = describe_missing_holder(self) end
    if cause then
      core.health.report(key, { cause = cause, remedy = remedy or NO_HOLDER_REMEDY })
    else
      core.health.clear(key)
    end
    task.sleep(NO_HOLDER_MS // 6)
  end
end

-- ---- eligibility ---------------------------------------------------------------------------------

-- Returns the reason why this node cannot be a candidate, or nil.
local function ineligibility(self)
  if self.stopped or holder.is_app_stopping() then return "the singleton was stopped" end
  return not self.healthy and self.check_failure or nil
end

-- Returns the ID of a ready node that ranks above this one, or nil.
local function find_preferred(self)
  for rank = 1, self.rank - 1 do
    local record = self.records["ready/" .. rank]
    if record and record.value then return record.value end
  end
end

-- Releases the singleton if necessary, and wakes the acquisition task.
local function on_change(self)
  local held, preferred, record = self.current, find_preferred(self), self.records.holder
  local reason = ineligibility(self) or preferred and ("the preferred node %s is ready"):format(preferred)
  if held and record.index >= held.token and record.created ~= held.token then
    held.lease:finish() -- An administrator has deleted the holder key or revoked the lease.
  elseif held and reason then
    holder.stop(held.lease, core.error("canceled", reason))
  end
  self.changed:set()
  publish()
end

-- Keeps self.records[suffix] in sync with this node's kv record for the corresponding key.
local function watch_key(self, suffix)
  while true do
    local old = self.records[suffix]
    local record, err = raft.query("kv", "get", { key = self.prefix .. suffix },
      { read = "local", changed_from = old and (old.version or 0), timeout_ms = WATCH_MS })
    if record then
      self.records[suffix] = record
      on_change(self)
    elseif err.code ~= "timeout" then
      task.sleep(RETRY_MS)
    end
  end
end

-- Returns the time on a clock that stops while a long computation keeps the health check from running.
local function unblocked_time_ms() return core.now_ms() - core.blocked_ms() end

-- Runs the health check once. Returns a description of the failure, or nil if the check passed.
local function run_check(self)
  local check = core.spawn(pcall, task.scope, self.check)
  local returned, result, reason
  local until_ms = unblocked_time_ms() + self.interval_ms
  repeat
    returned, result, reason = check:join(math.max(0, until_ms - unblocked_time_ms()))
  until check:done() or unblocked_time_ms() >= until_ms
  if not check:done() then
    core.set_expiry(check, 0)
    return "the health check timed out"
  end
  if not returned then return "the health check raised an error: " .. core.public_error("check", result) end
  return not result and tostring(reason or "the health check failed") or nil
end

local function monitor_health(self)
  local streak = 0 -- number of consecutive check results that contradict self.healthy
  while true do
    local next_ms = core.now_ms() + self.interval_ms
    local failure = run_check(self)
    self.check_failure = failure or self.check_failure
    streak = (failure == nil) ~= self.healthy and streak + 1 or 0
    if streak == (self.healthy and self.fall or self.rise) then
      self.healthy, streak = not self.healthy, 0
      core.log(failure and "warn" or "info", "singleton health changed",
        { singleton = self.name, healthy = self.healthy, reason = failure })
      on_change(self)
    end
    core.sleep_until(next_ms)
  end
end

-- ---- holding -------------------------------------------------------------------------------------

local Held = {}
Held.__index = Held
Held.__name = "held"

function Held:valid() return self.lease:valid() end

function Held:remaining_ms() return self.lease:remaining_ms() end

-- Releases the singleton gracefully. This node does not compete for it during the next pause_ms.
function Held:resign(pause_ms)
  pause_ms = pause_ms or RESIGN_MS
  if math.type(pause_ms) ~= "integer" or pause_ms < 0 then
    error("resign(pause_ms): pause_ms must be a non-negative integer", 2)
  end
  self.pause_ms = pause_ms
  holder.stop(self.lease, core.error("canceled", "the holder resigned"))
end

-- Waits until condition(self) is true. `ms` is an optional timeout.
local function wait_until(self, condition, ms)
  local until_ms = core.until_ms(ms)
  repeat
    self.changed:clear()
  until condition(self) or not self.changed:wait(until_ms and math.max(0, until_ms - core.now_ms()))
end

local function is_stopped(self) return self.stopped or holder.is_app_stopping() end

local function back_off(self, err, reason, ran_ms)
  if ran_ms >= BACKOFF_MAX_MS then self.backoff_ms = BACKOFF_MIN_MS end
  local key = "singleton_error/" .. self.name
  self.failure = "it raised an error: " .. reason
  core.log("error", "singleton failed", { singleton = self.name, err = err, retry_in_ms = self.backoff_ms })
  core.health.report(key, { severity = "warning",
    cause = ("singleton %s raised an error: %s"):format(self.name, reason) })
  publish()
  wait_until(self, is_stopped, self.backoff_ms)
  self.failure, self.backoff_ms = nil, math.min(2 * self.backoff_ms, BACKOFF_MAX_MS)
  core.health.clear(key)
end

local function record_event(self, kind, token, message, time_ms)
  submit_event { id = ("%s/%d"):format(kind, token), source = "singleton", kind = kind, subject = self.name,
    message = message, time_ms = time_ms }
end

-- If a lease is lost, the work under it has ended by the lease deadline, even if this node was paused and
-- detects the loss later.
local function record_release(self, lease, token, is_lost, reason)
  local late_ms, message = 0, ("%s released the singleton %s: %s"):format(self.node, self.name, reason)
  if is_lost then
    late_ms = math.max(0, math.floor(core.now_ms() - lease:deadline_ms()))
    message = ("%s lost the singleton %s: its lease was revoked or could not be renewed in time")
      :format(self.node, self.name)
  end
  record_event(self, "singleton_released", token, message, core.wall_ms() - late_ms)
end

local function hold(self, lease, token)
  local held = setmetatable({ token = token, lease = lease, key = self.prefix .. "holder" }, Held)
  lease:set_holder(held)
  local started_ms = core.now_ms()
  core.log("info", "singleton acquired", { singleton = self.name, token = token })
  record_event(self, "singleton_acquired", token,
    ("%s acquired the singleton %s"):format(self.node, self.name))
  self.current, lease.is_standby = held, false
  on_change(self)
  local where, has_failed, failure = "singleton " .. self.name, false, nil
  local returned, run_error, stop_error = pcall(lease.run, lease, function()
    failure = select(2, supervise(where, function()
      self.fn(held)
      task.event():wait() -- Keeps the singleton function's processes and timers running.
    end))
    has_failed = true
  end)
  self.current = nil
  if not returned and not has_failed then has_failed, failure = true, run_error end
  local reason = has_failed and core.public_error(where, failure) or stop_error.message
  record_release(self, lease, token, not has_failed and lease:is_lost(), reason)
  core.check()
  if not returned then core.report_error(where, run_error) end
  if has_failed then
    back_off(self, failure, reason, core.now_ms() - started_ms)
  else
    core.log("info", "singleton released", { singleton = self.name, reason = stop_error.message })
  end
  publish()
  if held.pause_ms then wait_until(self, is_stopped, held.pause_ms) end
end

-- ---- acquisition ---------------------------------------------------------------------------------

local function can_claim(self) return not self.records.holder.version and not find_preferred(self) end

local function should_campaign(self)
  return is_stopped(self) or self.healthy and (self.is_preferred or can_claim(self))
end

-- Announces that this node is ready, and waits until the node can claim the singleton or becomes ineligible.
-- Returns false if the announcement fails or the lease is lost.
local function wait_as_preferred(self, lease)
  if not kv.set(self.prefix .. "ready/" .. self.rank, self.node, { lease = lease, reserve = true }) then
    return false
  end
  core.spawn(function()
    lease:wait_end()
    self.changed:set()
  end)
  wait_until(self, function() return can_claim(self) or ineligibility(self) or not lease:valid() end)
  return lease:valid()
end

-- Makes one attempt to acquire the singleton and, if successful, holds it for as long as possible.
local function campaign(self)
  local lease <close> = leases.grant(self.ttl_ms, { grace_ms = self.grace_ms, renew_ms = self.renew_ms })
  if not lease then return end
  lease.description, lease.is_standby = "the singleton " .. self.name, true
  if self.is_preferred and not wait_as_preferred(self, lease) then return end
  if ineligibility(self) or not can_claim(self) then return end
  local claim = kv.set(self.prefix .. "holder", self.node, { lease = lease, if_version = 0, reserve = true })
  if claim and not ineligibility(self) and not find_preferred(self) then hold(self, lease, claim.index) end
end

local function unregister(self)
  for i = #singletons, 1, -1 do
    if singletons[i] == self then table.remove(singletons, i) end
  end
  publish()
end

local function run(self)
  core.defer(function()
    core.cancel_children("the singleton was stopped")
    core.join_children()
    core.call_atomic(unregister, self)
  end)
  for rank = 1, self.rank - 1 do core.spawn(watch_key, self, "ready/" .. rank) end
  core.spawn(watch_key, self, "holder")
  core.spawn(monitor_holder, self)
  if self.check then core.spawn(monitor_health, self) end
  wait_until(self, function() return is_stopped(self) or self.healthy and self.records.holder end)
  -- When all nodes start together, this delay lets the highest-ranked node be the first holder.
  local delay_ms = math.min(self.interval_ms, INTERVAL_MS) // 2 * (self.rank - 1)
  if self.rank > 1 then wait_until(self, is_stopped, delay_ms // self.preferred_count) end
  while true do
    wait_until(self, should_campaign)
    if is_stopped(self) then return end
    local retry_ms = core.now_ms() + RETRY_MS
    campaign(self)
    wait_until(self, is_stopped, math.max(0, retry_ms - core.now_ms()))
  end
end

-- ---- public interface ----------------------------------------------------------------------------

local Singleton = {}
Singleton.__index = Singleton
Singleton.__name = "singleton"

-- Returns the mk.Held object if this node is the holder, or nil otherwise.
function Singleton:held() return self.current and self.current:valid() and self.current or nil end

-- Returns true if this node is healthy. Otherwise, returns false and the reason why the last health check
-- failed.
function Singleton:is_healthy() return self.healthy, not self.healthy and self.check_failure or nil end

-- Withdraws this node as a candidate and waits until the singleton's work and cleanup on this node have
-- finished.
function Singleton:stop()
  self.stopped = true
  on_change(self)
  core.wait_task(self.task)
end

local option_types = { check = "function", interval_ms = "number", rise = "number", fall = "number",
  prefer = "table", ttl_ms = "number", grace_ms = "number", renew_ms = "number" }
local minimums = { interval_ms = 1, rise = 1, fall = 1, ttl_ms = 100, grace_ms = 0, renew_ms = 1 }

local function check_args(name, fn, opts)
  if type(name) ~= "string" or name == "" or #name > NAME_BYTES_MAX then
    error(("singleton name must be a string of 1 to %d bytes"):format(NAME_BYTES_MAX), 3)
  end
  if type(fn) ~= "function" then error("singleton(name, fn, opts): fn must be a function", 3) end
  names.check_options(opts, option_types, 3)
  names.check_integers(opts, minimums, 3)
  for rank, node in pairs(opts.prefer or {}) do
    if math.type(rank) ~= "integer" or type(node) ~= "string" then
      error("prefer must be a list of node IDs", 3)
    end
  end
  for _, other in ipairs(singletons) do
    if other.name == name then error(("singleton %s already exists; stop it first"):format(name), 3) end
  end
  if core.runs_as_user() then
    error("cannot create a singleton with a user's permissions; create it in the main chunk", 3)
  end
end

return function(name, fn, opts)
  opts = opts or {}
  check_args(name, fn, opts)
  local node, prefer, rank, ttl_ms = core.info().id, opts.prefer or {}, 1, opts.ttl_ms or TTL_MS
  while prefer[rank] and prefer[rank] ~= node do rank = rank + 1 end
  local self = setmetatable({
    name = name, fn = fn, prefix = "lock/singleton/" .. name .. "/",
    node = node, rank = rank, is_preferred = prefer[rank] ~= nil, preferred_count = #prefer,
    ttl_ms = ttl_ms, grace_ms = opts.grace_ms or math.min(GRACE_MS, ttl_ms // 5), renew_ms = opts.renew_ms,
    check = opts.check, interval_ms = opts.interval_ms or INTERVAL_MS,
    rise = opts.rise or RISE, fall = opts.fall or FALL,
    healthy = not opts.check, check_failure = "the health check has not passed yet",
    records = {}, changed = task.event(), backoff_ms = BACKOFF_MIN_MS,
  }, Singleton)
  local err = budget.find_error(self, 0)
  if err then error(("cannot create singleton %s: %s"):format(name, err), 2) end
  self.task = core.spawn_daemon(run, self)
  core.set_urgent(self.task, true)
  table.insert(singletons, self)
  publish()
  return self
end
