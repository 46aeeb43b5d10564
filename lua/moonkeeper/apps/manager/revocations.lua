-- Revokes the leases of the locks and singletons that this node has failed to release.
--
-- Cluster time does not advance without a quorum, so such a lease would block the next holder for
-- most of its TTL after the outage. The list is saved in a file, because the last nodes of a
-- cluster that shuts down can revoke their leases only after their next start. An app submits a
-- lease only when nothing can depend on it anymore, so a revocation is safe at any later time, and
-- a lost entry only makes the lease expire.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local kept_files = require "moonkeeper.apps.manager.kept_files"
local loop = require "moonkeeper.apps.loop"
local task = require "moonkeeper.api.task"

local FILE = ".mk-revocations"
local EVENT = "moonkeeper.revocation" -- Its payload is a revocations.Lease, or { is_save = true }.
local SAVE_MS = 1000 -- A hung disk must not delay a shutdown for longer.
-- A shutdown waits for pending proposals. A proposal that times out still commits, as the next
-- attempt sees.
local REVOKE_OPTIONS = { timeout_ms = 1000 }
local CONCURRENCY = 16

---@class revocations.Lease
---@field id integer
---@field key string The holder's key, which is attached to the lease, or the prefix of a waiter's ticket.
---@field start_key string? A key of singleton/starts.lua, which has to be deleted as well.
---@field endless_ttl_ms integer? TTL of a lease that never expires, which identifies it even without its key.

local pending = {} ---@type table<integer, revocations.Lease> By ID.
local loaded = task.event()
local added = task.event()

local function list_pending()
  local list = core.array {}
  for _, lease in pairs(pending) do
    list[#list + 1] = lease
  end
  table.sort(list, function(a, b)
    return a.id < b.id
  end)
  return list
end

-- ---- file ---------------------------------------------------------------------------------------

-- Adds the saved leases to `pending`. Raises an error if the file is unreadable or malformed.
local function load()
  local leases, err = kept_files.read(FILE, core.msgpack.decode)
  if not leases then
    if err.code ~= "not_found" then
      error(err, 0)
    end
    return
  end
  for _, lease in ipairs(leases) do
    lease.key = tostring(lease.key)
    pending[assert(math.tointeger(lease.id), "invalid lease ID")] = lease
  end
end

local function save()
  loaded:wait()
  local _, err = kept_files.write(FILE, core.msgpack.encode(list_pending()))
  if err then
    core.log("warn", "cannot save the leases to revoke", { err = tostring(err) })
  end
  -- Once all leases are revoked, an outdated file does no harm.
  local cause
  if err and next(pending) then
    cause = "cannot save the leases to revoke: " .. tostring(err)
  end
  host.set_problem("history_not_saved", "revocations", cause)
end

local is_dirty = false -- True if `pending` has changed since the last save began.

-- The request goes to the end of the hook's queue, so that one write covers a burst of changes.
-- During a shutdown, the node waits for that hook.
local function queue_save()
  is_dirty = true
  core.emit(EVENT, { is_save = true })
end

local function on_submitted(ev)
  if ev.payload.is_save then
    if not is_dirty then
      return
    end
    is_dirty = false
    task.with_timeout(SAVE_MS, save) -- A stalled disk is not a failure of this hook.
    return
  end
  pending[ev.payload.id] = ev.payload
  added:set()
  queue_save()
end

-- ---- revocation ---------------------------------------------------------------------------------

local function has_key_with_prefix(keys, prefix)
  for _, key in ipairs(keys) do
    if key:sub(1, #prefix) == prefix then
      return true
    end
  end
  return false
end

-- Revokes a lease and removes it from the list. If a request fails, the lease stays pending.
local function revoke(lease)
  if lease.start_key then
    local is_deleted = core.request("propose", "kv", "delete", { key = lease.start_key }, {})
    if not is_deleted then
      return
    end
    lease.start_key = nil
  end
  -- A client can choose the ID of a lease that has ended, so the key must still belong to the
  -- lease. This assumes that the lease does not end and get granted again between the two requests.
  local found = core.request("query", "kv", "lease", { id = lease.id, keys = true }, {})
  if not found then
    return
  end
  -- A lease that exists but has no keys stays pending, because a claim whose proposal has timed out
  -- can still attach the key. The reply for a lease that has ended has neither `count` nor `keys`.
  local is_endless = lease.endless_ttl_ms ~= nil and found.ttl_ms == lease.endless_ttl_ms
  if found.count == 0 and not is_endless then
    return
  end
  if is_endless or has_key_with_prefix(found.keys or {}, lease.key) then
    local is_revoked =
      core.request("propose", "kv", "lease_revoke", { id = lease.id }, REVOKE_OPTIONS)
    if not is_revoked then
      return
    end
  end
  pending[lease.id] = nil
  queue_save()
end

local function revoke_loop()
  local ok, err = pcall(load)
  if not ok then
    core.log("warn", "cannot read the leases to revoke", { err = tostring(err) })
  end
  loaded:set()
  while not core.is_node_stopping() do
    added:clear()
    task.map(list_pending(), CONCURRENCY, revoke)
    if next(pending) then
      added:wait(loop.RETRY_MS)
    else
      added:wait()
    end
  end
end

core.on(EVENT, on_submitted, { name = "revocations" })
core.spawn_work(revoke_loop)
