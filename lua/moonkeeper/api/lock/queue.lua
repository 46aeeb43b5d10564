-- The queue of a lock's tickets. The lowest ticket holds the lock, and each waiter watches its
-- predecessor.
--
-- A contender is "far" while at least FRONT_SIZE keys precede its ticket, then waits at the front,
-- and finally holds the lock.
--
-- A waiter's lease is on standby (api/lease/renewer.lua). A node that cannot apply entries would
-- never notice its turn, so its ticket must expire instead of blocking the queue.
--
-- Queries read the local state. With `index = token`, they first wait until it includes our ticket.
local budget = require "moonkeeper.api.lease.budget"
local core = require "moonkeeper.core"
local raft = require "moonkeeper.api.raft"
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
local TICKET_DIGITS = 16 -- hexadecimal digits of the index in a ticket's key
-- log entries before a ticket in which to seek its predecessor
local LOOKBACK_DISTANCES = { 64, 512 }

local queue = {}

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

-- Waits until our ticket is first, and returns true. Returns false if the lease has expired, or nil
-- and an error. Watching only the predecessor avoids waking every waiter on each release.
---@param contender lock.Lock
---@param request lock.Request
function queue.wait(contender, prefix, request)
  local ttl_ms = contender.lease.ttl_ms
  local known_ticket
  while contender:is_valid() do
    local place, err = find_place(contender, prefix, known_ticket)
    if not contender:is_valid() then
      break -- The ticket may be gone for that reason, and not because an operator has deleted it.
    end
    if place and place.is_deleted then
      return nil,
        core.error("fenced", "the key of the request was deleted while waiting for the lock")
    end
    if place and not place.predecessor then
      contender.lease:end_standby()
      contender.lease:set_ttl(ttl_ms)
      return true
    end
    local wait_ms = (request.until_ms or math.huge) - core.now_ms()
    if wait_ms <= 0 then
      if not place then
        return nil, err
      end
      return nil, core.error("timeout", "timed out waiting for lock " .. contender.name)
    end
    wait_ms = math.min(wait_ms, request.detector:check())
    if place then
      set_waiting_ttl(contender, place, ttl_ms)
      known_ticket = watch_ticket(contender, place.predecessor, wait_ms)
    else
      known_ticket = nil
      task.sleep(RETRY_MS) -- The node may still be starting.
    end
  end
  return false
end

-- Runs as a daemon task while the lock is held. An operator can delete the ticket, which admits the
-- next holder although the lease is still valid. A failed read proves nothing.
function queue.monitor_ticket(contender)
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

return queue
