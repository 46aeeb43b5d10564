-- mk.lock: cluster-wide FIFO locks.
--
-- Each contender creates a ticket, lock/NAME/<index>, attached to its own lease. The lowest ticket
-- holds the lock, and its index is the fencing token. Each waiter watches its predecessor.
local budget = require "moonkeeper.api.lease.budget"
local core = require "moonkeeper.core"
local defaults = require "moonkeeper.api.lease.defaults"
local lease = require "moonkeeper.api.lease"
local names = require "moonkeeper.util.names"
local raft = require "moonkeeper.api.raft"
local submit_event = require "moonkeeper.api.history.submit"
local task = require "moonkeeper.api.task"

-- Every renewal costs a log entry, so only waiters near the front of the queue use the requested
-- TTL. The others use QUEUE_TTL_MS.
local FRONT_SIZE = 20
-- Only a seventh of this TTL may be left when its renewal is due, and that must outlast a stall.
local QUEUE_TTL_MS = math.max(60000, 7 * budget.OUTAGE_MS)
local RECHECK_MS = 30000 -- maximum interval between predecessor lookups
local RETRY_MS = 100 -- pause after a failed query
local TICKET_DIGITS = 16 -- hexadecimal digits of the index in a ticket's key
local LOOKBACK_DISTANCES = { 64, 512 } -- log entries before a ticket in which to seek its predecessor
local PROGRAM_POLL_MS = 20 -- interval at which a closed lock checks whether its programs have ended

local lock = {}

--- A contender's record, called `held`. The caller receives it once its ticket is first.
---@class lock.Lock
---@field name string
---@field lease lease.Lease
---@field key string Key of the ticket.
---@field token integer Log index of the ticket.
---@field process_scope integer Identifies the programs that were started after the acquisition.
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
  return self.lease:revoke()
end

local function wait_for_programs(held, process_ids)
  for _, id in ipairs(process_ids) do
    while held:is_valid() and core.process_is_running(id) do
      task.sleep(PROGRAM_POLL_MS)
    end
  end
end

-- Runs as a daemon task. A stopping app cancels that task as soon as the holder's task has ended, so
-- the release is a deferred function.
local function release_after_programs(held, process_ids)
  core.defer(function()
    wait_for_programs(held, process_ids)
    held.lease:__close()
  end)
  wait_for_programs(held, process_ids)
end

-- An error or a cancellation closes the lock before the task stops its programs. Releasing the lock at
-- that point would let the next holder start while they run.
function Lock:__close(err)
  local process_ids = {}
  if err ~= nil or core.is_interrupted() then
    process_ids = core.processes_since(self.process_scope)
  end
  if #process_ids == 0 then
    self.lease:__close()
    return
  end
  core.log("info", "keeping a closed lock until its programs have ended", { lock = self.name })
  core.start_daemon(release_after_programs, self, process_ids)
end

local function record_loss(held)
  -- A lock also expires if its task ends without releasing it, but that stops no work.
  if not held.lease.work and held.lease.owner:is_done() then
    return
  end
  submit_event {
    source = "script",
    kind = "lock_lost",
    subject = held.name,
    message = ("%s lost the lock %s"):format(core.info().id, held.name),
    lapse = { renewed_ms = held.lease.renewed_ms, setting = "ttl_ms" },
  }
end

local acquire_options = { ttl_ms = "number", timeout_ms = "number" }
local with_options = { ttl_ms = "number", timeout_ms = "number", stop_on_shutdown = "boolean" }

local function check_args(name, opts, option_types, level)
  if type(name) ~= "string" or name == "" then
    error("lock name must be a non-empty string", level + 1)
  end
  names.check_options(opts, option_types, level + 1)
  if opts.ttl_ms and math.type(opts.ttl_ms) ~= "integer" then
    error("ttl_ms must be an integer", level + 1)
  end
end

-- Tickets of the lock "a/b" share the prefix of the lock "a", but have a different length.
local function is_ticket(key, prefix)
  return #key == #prefix + TICKET_DIGITS
end

-- Scans one page of keys. Returns { ticket, cursor }, or nil and an error. `ticket` is the page's
-- last ticket before ours, if any. `cursor` leads to the next page, and is nil once ours is reached.
local function scan_page(held, prefix, limit, after)
  local page, err = raft.query(
    "kv",
    "list",
    { prefix = prefix, after = after, limit = limit },
    { read = "local", index = held.token }
  )
  if not page then
    return nil, err
  end
  local scan = {}
  for _, item in ipairs(page.items) do
    if item.key >= held.key then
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
local function find_nearby_ticket(held, prefix)
  for _, distance in ipairs(LOOKBACK_DISTANCES) do
    local after = ("%s%016x"):format(prefix, math.max(0, held.token - distance))
    local scan = scan_page(held, prefix, distance, after)
    if scan and scan.ticket then
      return scan.ticket
    end
  end
  return nil
end

-- Returns our place in the queue as { predecessor, is_far }, or nil and an error. `predecessor` is
-- nil if our ticket is first. Otherwise, it is preferably the immediate one, but any earlier ticket
-- is sufficient. `is_far` is true if at least FRONT_SIZE keys precede ours. `known` is an optional
-- predecessor from an earlier call that still exists.
local function find_place(held, prefix, known)
  local cursor
  while true do
    local scan, err = scan_page(held, prefix, FRONT_SIZE, cursor)
    if not scan then
      return nil, err
    end
    if not scan.cursor then
      return { predecessor = scan.ticket, is_far = false }
    end
    if scan.ticket then
      local predecessor = known or find_nearby_ticket(held, prefix) or scan.ticket
      return { predecessor = predecessor, is_far = true }
    end
    cursor = scan.cursor
  end
end

-- Waits for a limited time until a ticket changes. Returns the ticket if it is known to be unchanged.
local function watch_ticket(held, ticket, left_ms)
  local _, err = raft.query("kv", "get", { key = ticket.key }, {
    read = "local",
    index = held.token,
    changed_from = ticket.version,
    timeout_ms = math.max(1, math.min(left_ms or RECHECK_MS, held:remaining_ms(), RECHECK_MS)),
  })
  if err and err.code == "timeout" then
    return ticket
  end
  if err then
    task.sleep(RETRY_MS)
  end
  return nil
end

-- Returns the time until a deadline, or nil if there is no deadline.
local function time_left_ms(until_ms)
  return until_ms and math.max(0, until_ms - core.now_ms())
end

-- Waits until our ticket is first. Returns true, or nil and an error. Watching only the predecessor
-- avoids waking every waiter on each release.
local function wait_until_first(held, prefix, ttl_ms, until_ms)
  local known
  while held:is_valid() do
    local place, err = find_place(held, prefix, known)
    if place and not place.predecessor then
      held.lease:end_standby()
      held.lease:set_ttl(ttl_ms)
      return true
    end
    local left_ms = time_left_ms(until_ms)
    if left_ms == 0 then
      if not place then
        return nil, err
      end
      return nil, core.error("timeout", "timed out waiting for lock " .. held.name)
    end
    if place then
      local waiting_ttl_ms = place.is_far and math.max(ttl_ms, QUEUE_TTL_MS) or ttl_ms
      held.lease:set_ttl(waiting_ttl_ms, place.is_far)
      known = watch_ticket(held, place.predecessor, left_ms)
    else
      known = nil
      task.sleep(RETRY_MS) -- The node may still be starting.
    end
  end
  return nil, core.error("fenced", "lease expired while waiting for the lock")
end

-- Releases the lock unless ownership was transferred. A failed or canceled attempt must remove its
-- ticket, which would otherwise block the queue.
local Attempt = {
  __close = function(attempt)
    if not attempt.transferred then
      attempt.lock.lease:__close()
    end
  end,
}

local function acquire(name, opts)
  local until_ms = opts.timeout_ms and core.now_ms() + opts.timeout_ms
  local prefix = "lock/" .. name .. "/"
  local terms = opts.ttl_ms and opts or defaults.for_lock()
  local ticket_lease, err =
    lease.grant(terms.ttl_ms, { renew_ms = terms.renew_ms, timeout_ms = time_left_ms(until_ms) })
  if not ticket_lease then
    return nil, err
  end
  ticket_lease:begin_standby("the lock " .. name, { has_default_ttl = not opts.ttl_ms })
  local held = setmetatable({ name = name, lease = ticket_lease }, Lock)
  local attempt <close> = setmetatable({ lock = held }, Attempt)
  local ticket, create_err = raft.propose("kv", "create", {
    prefix = prefix,
    value = core.info().id,
    lease = ticket_lease.id,
  }, { timeout_ms = time_left_ms(until_ms) })
  if not ticket then
    return nil, create_err
  end
  held.key = ticket.key
  held.token = ticket.index
  local acquired, wait_err = wait_until_first(held, prefix, ticket_lease.ttl_ms, until_ms)
  if not acquired then
    return nil, wait_err
  end
  held.process_scope = core.process_scope()
  attempt.transferred = true
  ticket_lease:set_holder(held, record_loss)
  return held
end

-- Acquires a lock, waiting up to timeout_ms (default: no limit). The lock is held until it is
-- released, the task finishes, or the node is disconnected for longer than ttl_ms.
function lock.acquire(name, opts)
  opts = opts or {}
  check_args(name, opts, acquire_options, 2)
  local span <close> = core.begin_span("acquire", "the lock " .. name)
  local held, err = acquire(name, opts)
  core.end_span(span, err and err.code or "ok")
  if not held then
    return nil, err
  end
  return held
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
  local held, err = lock.acquire(name, { ttl_ms = opts.ttl_ms, timeout_ms = opts.timeout_ms })
  if not held then
    return nil, err
  end
  held.lease:set_outlasts_shutdown(opts.stop_on_shutdown == false)
  local _ <close> = core.begin_span("wait", "holding the lock " .. name)
  return held.lease:run(fn, held)
end

return lock
