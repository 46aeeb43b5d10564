-- mk.lock: cluster-wide FIFO locks.
--
-- Each contender creates a ticket, lock/NAME/<index>, attached to its own lease. The lowest ticket
-- holds the lock, and its index is the fencing token. Each waiter watches its predecessor.
--
-- A contender is "far" while at least FRONT_SIZE keys precede its ticket, then waits at the front,
-- and finally holds the lock. Ending the lease deletes the ticket.
--
-- A waiter's lease is on standby (api/lease/renewer.lua). A node that cannot apply entries would
-- never notice its turn, so its ticket must expire instead of blocking the queue.
--
-- Queries read the local state. With `index = token`, they first wait until it includes our ticket.
local budget = require "moonkeeper.api.lease.budget"
local core = require "moonkeeper.core"
local defaults = require "moonkeeper.api.lease.defaults"
local holds = require "moonkeeper.api.lease.holds"
local lease = require "moonkeeper.api.lease"
local leases_by_task = require "moonkeeper.api.lease.by_task"
local names = require "moonkeeper.util.names"
local raft = require "moonkeeper.api.raft"
local request_timeout = require "moonkeeper.api.lease.request_timeout"
local submit_event = require "moonkeeper.api.history.submit"
local task = require "moonkeeper.api.task"

local REVOKED <const> = true -- The cluster has ended the lease.

-- Every renewal costs a log entry, so only waiters near the front of the queue use the requested
-- TTL. The others use queue_ttl_ms().
local FRONT_SIZE = 20
local QUEUE_TTL_MIN_MS = 60000
local QUEUE_TTL_OUTAGES = 7 -- see queue_ttl_ms()
local RECHECK_MS = 30000 -- maximum interval between predecessor lookups
local RETRY_MS = 100 -- pause after a failed query
-- time before a holder first reads its ticket, and after a failed read
local MONITOR_PAUSE_MS = 1000
local DEADLOCK_CHECK_MS = 500 -- maximum interval between checks for a request under the same lock
local TICKET_DIGITS = 16 -- hexadecimal digits of the index in a ticket's key
-- log entries before a ticket in which to seek its predecessor
local LOOKBACK_DISTANCES = { 64, 512 }
local WARNING_KEY = "abandoned lock"
local WARNING_MS = 10 * 60000 -- how long `status` shows the last abandoned lock

local lock = {}

-- ---- holding and releasing ----------------------------------------------------------------------

--- A contender's record. The caller receives it as the lock once its ticket is first.
---@class lock.Lock
---@field name string
---@field line string "FILE:LINE" of the request.
---@field lease lease.Lease
---@field key string Key of the ticket.
---@field token integer Log index of the ticket.
---@field hold lease.Hold? The tasks and programs under the lock. Nil if lock.with() has taken it.
local Lock = {}
Lock.__index = Lock
Lock.__name = "holder"

-- Returns true if the lock is guaranteed to be held. A lost lock never becomes valid again.
function Lock:is_valid()
  return self.lease:is_valid()
end

function Lock:remaining_ms()
  return self.lease:remaining_ms()
end

function Lock:release()
  if self.hold then
    -- A release lets running programs continue without the lock. That is wrong for a canceled task
    -- that has caught the error, as with pcall(mk.exec.run, ...), because its program is still
    -- stopping. core.check() then raises the error again, and __close keeps the lock until the
    -- program exits.
    local _ <close> = self
    core.check()
    self.hold:release()
  end
  return self.lease:revoke()
end

-- Releases an acquired lock once no program runs under it. lock.with() releases its lock by itself.
function Lock:__close()
  if self.hold then
    self.hold:close()
  end
end

local warning_task -- shows the warning of the last abandoned lock

local function show_warning(name)
  core.health.report(WARNING_KEY, {
    severity = "warning",
    cause = ("the lock %s expired because its task ended without releasing or returning it"):format(
      name
    ),
    remedy = "Acquire the lock in the task that uses it, and declare it with <close>",
  })
  core.sleep(WARNING_MS)
  core.health.clear(WARNING_KEY)
end

-- A lock is *abandoned* if its tasks and programs have ended without releasing it. Its expiry stops
-- no work, but the script may still believe that it has the lock.
local function warn_of_abandoned_lock(name)
  core.log("warn", "lock expired because its task ended without releasing or returning it", {
    lock = name,
  })
  -- The limit of tasks must not raise an error here, because the caller renews the other leases.
  local is_started, started = pcall(core.start_shared, show_warning, name)
  if is_started then
    if warning_task then
      warning_task:cancel()
    end
    warning_task = started
  end
end

-- Called when the lease of a lock is lost. Must not yield.
local function on_loss(contender)
  local hold = contender.hold
  if hold and hold:is_abandoned() then
    return warn_of_abandoned_lock(contender.name)
  end
  if hold then
    contender.lease:kill_processes() -- A lease that an operator revokes ends before their deadline.
  end
  submit_event {
    source = "script",
    kind = "lock_lost",
    subject = contender.name,
    message = ("%s lost the lock %s"):format(core.info().id, contender.name),
    lapse = { renewed_ms = contender.lease.renewed_ms, setting = "ttl_ms" },
  }
end

local acquire_options = { stall_tolerance_ms = "number", ttl_ms = "number", timeout_ms = "number" }
local with_options = {
  stall_tolerance_ms = "number",
  ttl_ms = "number",
  timeout_ms = "number",
  stop_on_shutdown = "boolean",
}

local function check_args(name, opts, option_types, level)
  if type(name) ~= "string" or name == "" then
    error("lock name must be a non-empty string", level + 1)
  end
  names.check_options(opts, option_types, level + 1)
  if opts.ttl_ms and math.type(opts.ttl_ms) ~= "integer" then
    error("ttl_ms must be an integer", level + 1)
  end
  local tolerance_error = defaults.find_tolerance_error(opts)
  if tolerance_error then
    error(tolerance_error, level + 1)
  end
end

-- ---- deadlocks ----------------------------------------------------------------------------------

local last_acquired = setmetatable({}, { __mode = "v" }) -- this app's locks, by name

-- Raises an error if the lock cannot be released before the current task has acquired it.
local function check_deadlock(name, line)
  local other = last_acquired[name]
  if not other or not other:is_valid() then
    return
  end
  local work = other.lease.work
  local is_awaited_by_work = work and core.is_awaited_by(work)
  if is_awaited_by_work or (other.hold and other.hold:awaits_current_task()) then
    local text = "cannot acquire the lock %s at %s: the request at %s holds it, and waits for this one. "
      .. "Locks are not reentrant; pass the lock to the inner function instead"
    error(text:format(name, line, other.line), 0)
  end
end

-- Returns true if the current task runs under a lock with this name, whose holder may later wait
-- for it.
local function is_under_lock(name)
  local other = last_acquired[name]
  if not other then
    return false
  end
  if other.hold then
    return other.hold.roles[core.current()] ~= nil
  end
  -- lock.with() has taken the lock, so its lease encloses the tasks under it.
  local enclosing = core.lookup_inherited(leases_by_task)
  while enclosing and enclosing ~= other.lease do
    enclosing = enclosing.outer
  end
  return enclosing ~= nil
end

-- ---- waiting in the queue -----------------------------------------------------------------------

-- Returns the TTL of a far waiter, which must keep its place through a tolerated stall.
-- It renews after at most 2/3 of its TTL. Clocks may run 10% fast or slow, so the lease is valid
-- locally for only 0.9 / 1.1 = 9/11 of the TTL. That leaves 9/11 - 2/3, or just over 1/7, for the
-- renewal to succeed.
local function queue_ttl_ms(contender)
  local outage_ms = budget.outage_ms(contender.lease.stall_tolerance_ms)
  return math.max(QUEUE_TTL_MIN_MS, QUEUE_TTL_OUTAGES * outage_ms)
end

-- Tickets of the lock "a/b" share the prefix of the lock "a", but have a different length.
local function is_ticket(key, prefix)
  return #key == #prefix + TICKET_DIGITS
end

-- Scans one page of keys. Returns { ticket, cursor, has_own_ticket }, or nil and an error. `ticket`
-- is the page's last ticket before ours, if any. `cursor` leads to the next page, and is nil once
-- the scan has reached the position of our ticket.
local function scan_page(contender, prefix, limit, after)
  local page, err = raft.query(
    "kv",
    "list",
    { prefix = prefix, after = after, limit = limit },
    { read = "local", index = contender.token }
  )
  if not page then
    return nil, err
  end
  local scan = {}
  for _, item in ipairs(page.items) do
    if item.key >= contender.key then
      scan.has_own_ticket = item.key == contender.key
      return scan
    end
    if is_ticket(item.key, prefix) then
      scan.ticket = item
    end
  end
  if page.next ~= core.null then
    scan.cursor = page.next
  end
  return scan
end

-- Returns a ticket that was created shortly before ours, or nil. Tickets are ordered by index, so
-- this usually finds the immediate predecessor without a scan of the whole queue.
local function find_nearby_ticket(contender, prefix)
  for _, distance in ipairs(LOOKBACK_DISTANCES) do
    local after = ("%s%016x"):format(prefix, math.max(0, contender.token - distance))
    local scan = scan_page(contender, prefix, distance, after)
    if scan and scan.ticket then
      return scan.ticket
    end
  end
  return nil
end

-- Returns our place in the queue as { predecessor, is_far, is_deleted }, or nil and an error.
-- `predecessor` is nil if our ticket is first. Otherwise, it is preferably the immediate one, but
-- any earlier ticket is sufficient. `is_far` is true if the first page that has an earlier ticket
-- does not reach ours, which implies that at least FRONT_SIZE keys precede ours. `known_ticket` is
-- an optional predecessor from an earlier call that still exists.
local function find_place(contender, prefix, known_ticket)
  local cursor
  while true do
    local scan, err = scan_page(contender, prefix, FRONT_SIZE, cursor)
    if not scan then
      return nil, err
    end
    local has_reached_own_ticket = not scan.cursor
    if has_reached_own_ticket then
      return { predecessor = scan.ticket, is_far = false, is_deleted = not scan.has_own_ticket }
    end
    if scan.ticket then
      local predecessor = known_ticket or find_nearby_ticket(contender, prefix) or scan.ticket
      return { predecessor = predecessor, is_far = true }
    end
    -- The page had only other keys, such as the tickets of a lock named NAME/x, so ours may still
    -- be first.
    cursor = scan.cursor
  end
end

-- Waits at most wait_ms until a ticket changes. Returns its new record, or nil and an error.
local function await_change(contender, ticket, wait_ms)
  return raft.query("kv", "get", { key = ticket.key }, {
    read = "local",
    index = contender.token,
    changed_from = ticket.version,
    timeout_ms = math.max(1, math.min(wait_ms, contender:remaining_ms(), RECHECK_MS)),
  })
end

-- Waits like await_change(). Returns the ticket if it is known to be unchanged, and otherwise nil.
local function watch_ticket(contender, ticket, wait_ms)
  local _, err = await_change(contender, ticket, wait_ms)
  if err and err.code == "timeout" then
    return ticket
  end
  if err then
    task.sleep(RETRY_MS)
  end
  return nil
end

-- Adapts the lease of a waiter to its place. `ttl_ms` is the TTL that it will have as the holder.
local function set_waiting_ttl(contender, place, ttl_ms)
  if place.is_far then
    ttl_ms = math.max(ttl_ms, queue_ttl_ms(contender))
  end
  contender.lease:set_ttl(ttl_ms, place.is_far) -- A far waiter also renews less often.
end

-- Waits until our ticket is first. Returns true, or nil and an error. Watching only the predecessor
-- avoids waking every waiter on each release.
local function wait_until_first(contender, prefix, ttl_ms, until_ms)
  local known_ticket
  while contender:is_valid() do
    local place, err = find_place(contender, prefix, known_ticket)
    if place and place.is_deleted then
      return nil,
        core.error("fenced", "the key of the request was deleted while waiting for the lock")
    end
    if place and not place.predecessor then
      contender.lease:end_standby()
      contender.lease:set_ttl(ttl_ms)
      return true
    end
    local wait_ms = RECHECK_MS
    if until_ms then -- A request with a timeout cannot deadlock.
      wait_ms = until_ms - core.now_ms()
    else
      check_deadlock(contender.name, contender.line)
      if is_under_lock(contender.name) then -- The holder may begin to wait for this task later.
        wait_ms = DEADLOCK_CHECK_MS
      end
    end
    if wait_ms <= 0 then
      if not place then
        return nil, err
      end
      return nil, core.error("timeout", "timed out waiting for lock " .. contender.name)
    end
    if place then
      set_waiting_ttl(contender, place, ttl_ms)
      known_ticket = watch_ticket(contender, place.predecessor, wait_ms)
    else
      known_ticket = nil
      task.sleep(RETRY_MS) -- The node may still be starting.
    end
  end
  return nil, core.error("fenced", "lease expired while waiting for the lock")
end

-- Runs as a daemon task while the lock is held. An operator can delete the ticket, which admits the
-- next holder although the lease is still valid. A failed read proves nothing.
local function monitor_ticket(contender)
  local ticket = { key = contender.key, version = contender.token }
  local has_ended = contender.lease:wait_end(MONITOR_PAUSE_MS) -- Most locks are released by then.
  while not has_ended do
    local record, err = await_change(contender, ticket, RECHECK_MS)
    local is_deleted = record and not record.version
    if is_deleted then
      return contender.lease:finish(REVOKED)
    end
    if record then
      ticket.version = record.version
    end
    local has_failed = err and err.code ~= "timeout"
    has_ended = contender.lease:wait_end(has_failed and MONITOR_PAUSE_MS or 0)
  end
end

-- ---- acquiring ----------------------------------------------------------------------------------

-- Revokes the lease of an attempt that has not succeeded. A failed or canceled attempt must remove
-- its ticket, which would otherwise block the queue.
local Attempt = {
  __close = function(attempt)
    if not attempt.has_succeeded then
      attempt.lease:__close()
    end
  end,
}

-- Creates a ticket and waits until it is first. Returns the lock.Lock, or nil and an error. `line`
-- is the location of the request in the script.
local function acquire(name, opts, line)
  holds.note_request(name)
  local until_ms = opts.timeout_ms and core.now_ms() + opts.timeout_ms
  local prefix = "lock/" .. name .. "/"
  -- { ttl_ms, renew_ms? }
  local terms = opts.ttl_ms and opts or defaults.for_lock(opts.stall_tolerance_ms)
  -- timeout_ms limits the wait for other holders. Even a free lock takes two writes.
  local request_ms = request_timeout.at_least(opts.timeout_ms)
  local ticket_lease, err =
    lease.grant(terms.ttl_ms, { renew_ms = terms.renew_ms, timeout_ms = request_ms })
  if not ticket_lease then
    return nil, err
  end
  ticket_lease:begin_standby(
    "the lock " .. name,
    { has_default_ttl = not opts.ttl_ms, stall_tolerance_ms = opts.stall_tolerance_ms }
  )
  local contender = setmetatable({ name = name, line = line, lease = ticket_lease }, Lock)
  local attempt <close> = setmetatable({ lease = ticket_lease }, Attempt)
  -- A proposal that fails can still create a ticket, whose key is then unknown.
  ticket_lease.key = prefix
  local ticket, create_err = raft.propose("kv", "create", {
    prefix = prefix,
    value = core.info().id,
    lease = ticket_lease.id,
  }, { timeout_ms = request_ms, fence = false })
  if not ticket then
    return nil, create_err
  end
  contender.key = ticket.key
  contender.token = ticket.index
  local acquired, wait_err = wait_until_first(contender, prefix, ticket_lease.ttl_ms, until_ms)
  if not acquired then
    return nil, wait_err
  end
  core.start_daemon(monitor_ticket, contender)
  attempt.has_succeeded = true
  last_acquired[name] = contender
  ticket_lease:set_holder(contender, on_loss)
  return contender
end

local function acquire_in_span(name, opts, line)
  local span <close> = core.begin_span("acquire", "the lock " .. name)
  local contender, err = acquire(name, opts, line)
  core.end_span(span, err and err.code or "ok")
  return contender, err
end

-- Acquires a lock, waiting up to timeout_ms (default: no limit). api/lease/holds.lua determines
-- what runs under the lock, and for how long it is renewed.
function lock.acquire(name, opts)
  opts = opts or {}
  check_args(name, opts, acquire_options, 2)
  local contender, err = acquire_in_span(name, opts, core.locate())
  if not contender then
    return nil, err
  end
  contender.hold = holds.open(contender)
  return contender
end

-- A call of lock.with(). If a shutdown or a restart of the app cuts it short, an enclosing queue
-- run or commit hook must count as interrupted, whatever the script makes of the error. The call is
-- complete only if its function has ended by itself, or if the caller's timeout_ms has expired
-- before it got the lock.
local WithCall = {
  __close = function(call)
    local has_ended_by_itself = call.lease and call.lease.has_ended_by_itself
    if not has_ended_by_itself and not call.has_timed_out then
      core.note_unfinished()
    end
  end,
}

-- Warns about the repeating timers that ended with the lock before their first call, because the
-- script probably expects them to outlive it. Returns its remaining arguments.
local function warn_of_unfired_timers(contender, ...)
  for _, line in ipairs(names.sorted_keys(contender.lease.unfired_timers)) do
    core.log(
      "warn",
      "timer ended with its lock before it had fired; create it outside of mk.lock.with",
      {
        lock = contender.name,
        timer = line,
      }
    )
  end
  return ...
end

-- Runs fn(lock) under the lock and returns its results. Returns nil and an error if the lock cannot
-- be acquired or is lost; losing the lock cancels fn. The lock is released only after all tasks and
-- processes started by fn have finished and the lock's cleanup commands have succeeded.
function lock.with(name, opts, fn)
  if fn == nil then
    fn = opts
    opts = {}
  end
  opts = opts or {}
  check_args(name, opts, with_options, 2)
  if type(fn) ~= "function" then
    error("with(name, opts, fn): fn must be a function, got " .. type(fn), 2)
  end
  local call <close> = setmetatable({}, WithCall)
  -- A tail call has removed the caller's line from the stack, and fn is the next best place.
  local line = core.locate(debug.getinfo(1, "t").istailcall and fn)
  local contender, err = acquire_in_span(name, opts, line)
  if not contender then
    call.has_timed_out = err.code == "timeout" and opts.timeout_ms ~= nil
    return nil, err
  end
  call.lease = contender.lease
  contender.lease:set_outlasts_shutdown(opts.stop_on_shutdown == false)
  local _ <close> = core.begin_span("wait", "holding the lock " .. name)
  contender.lease.unfired_timers = {}
  return warn_of_unfired_timers(contender, contender.lease:run(fn, contender))
end

return lock
