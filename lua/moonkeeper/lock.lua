-- mk.lock: cluster-wide FIFO locks.
--
-- Each contender creates a ticket, lock/NAME/<index>, attached to its own lease. The lowest ticket
-- holds the lock, and its index is the fencing token. Each waiter watches its predecessor.
local budget = require "moonkeeper.lease.budget"
local core = require "moonkeeper.core"
local defaults = require "moonkeeper.lease.defaults"
local lease = require "moonkeeper.lease"
local names = require "moonkeeper.names"
local raft = require "moonkeeper.raft"
local submit_event = require "moonkeeper.history.submit"
local task = require "moonkeeper.task"

-- Every renewal costs a log entry, so only waiters near the front of the queue use the requested
-- TTL. The others use QUEUE_TTL_MS.
local FRONT_SIZE = 20
-- Only a seventh of this TTL may be left when its renewal is due, and that must outlast a stall.
local QUEUE_TTL_MS = math.max(60000, 7 * budget.OUTAGE_MS)
local RECHECK_MS = 30000 -- maximum interval between predecessor lookups
local PROGRAM_POLL_MS = 20 -- interval at which a closed lock checks whether its programs have ended

local lock = {}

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
  return #key == #prefix + 16
end

-- Scans one page. Returns the last ticket before ours (or false) and the cursor for the next page,
-- which is nil once our ticket is reached. Returns nil and an error if the query fails.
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
  local last = false
  for _, item in ipairs(page.items) do
    if item.key >= held.key then
      return last
    end
    if is_ticket(item.key, prefix) then
      last = item
    end
  end
  return last, page.next ~= core.null and page.next or nil
end

-- Returns two values: a ticket that precedes ours (false if ours is first), and whether at least FRONT_SIZE
-- keys precede ours. Tickets are ordered by index, so the immediate predecessor can usually be found without
-- a full scan. If it cannot, any earlier ticket is sufficient. `old` is a ticket that an earlier call
-- returned and that is known to still exist.
local function find_predecessor(held, prefix, old)
  local before, after
  repeat
    before, after = scan_page(held, prefix, FRONT_SIZE, after)
    if before == nil then
      return nil, after
    end
  until before or not after
  if not after then
    return before, false
  end
  if old then
    return old, true
  end
  for _, step in ipairs { 64, 512 } do
    local closer =
      scan_page(held, prefix, step, ("%s%016x"):format(prefix, math.max(0, held.token - step)))
    if closer then
      return closer, true
    end
  end
  return before, true
end

-- Waits until our ticket is first. Returns true, or nil and an error. Watching only the predecessor
-- avoids waking every waiter on each release.
local function wait_turn(held, prefix, ttl_ms, until_ms)
  local old
  while held:is_valid() do
    local before, is_far = find_predecessor(held, prefix, old)
    if before == false then
      held.lease.is_standby = false
      held.lease:set_ttl(ttl_ms)
      return true
    end
    local left = until_ms and math.max(0, until_ms - core.now_ms())
    if left == 0 then
      if before == nil then
        return nil, is_far -- The second result is the query error.
      end
      return nil, core.error("timeout", "timed out waiting for lock " .. held.name)
    end
    local _, err
    if before then
      held.lease:set_ttl(is_far and math.max(ttl_ms, QUEUE_TTL_MS) or ttl_ms, is_far)
      _, err = raft.query("kv", "get", { key = before.key }, {
        read = "local",
        index = held.token,
        changed_from = before.version,
        timeout_ms = math.max(1, math.min(left or RECHECK_MS, held:remaining_ms(), RECHECK_MS)),
      })
    end
    old = err and err.code == "timeout" and before or nil
    if not before or err and not old then
      task.sleep(100) -- The node may still be starting.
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
  local function limits()
    return { timeout_ms = until_ms and math.max(0, until_ms - core.now_ms()) }
  end
  local terms = opts.ttl_ms and opts or defaults.for_lock()
  local ticket_lease, err =
    lease.grant(terms.ttl_ms, { renew_ms = terms.renew_ms, timeout_ms = limits().timeout_ms })
  if not ticket_lease then
    return nil, err
  end
  ticket_lease.description, ticket_lease.is_standby = "the lock " .. name, true
  ticket_lease.has_default_ttl = not opts.ttl_ms
  local held = setmetatable({ name = name, lease = ticket_lease }, Lock)
  local attempt <close> = setmetatable({ lock = held }, Attempt)
  local ticket
  ticket, err = raft.propose("kv", "create", {
    prefix = prefix,
    value = core.info().id,
    lease = ticket_lease.id,
  }, limits())
  if ticket then
    held.key, held.token = ticket.key, ticket.index
    local acquired, wait_err = wait_turn(held, prefix, ticket_lease.ttl_ms, until_ms)
    if acquired then
      held.process_scope = core.process_scope()
      attempt.transferred = true
      ticket_lease:set_holder(held, record_loss)
      return held
    end
    err = wait_err
  end
  return nil, err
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
    opts, fn = {}, opts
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
  held.lease.outlasts_shutdown = opts.stop_on_shutdown == false
  local _ <close> = core.begin_span("wait", "holding the lock " .. name)
  return held.lease:run(fn, held)
end

return lock
