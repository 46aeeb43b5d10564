-- The etcd Lock service, and the queue on which the Election service builds.
--
-- A queue consists of the keys NAME/LEASE, where LEASE is hexadecimal. The key with the lowest
-- creation revision is the owner. Client libraries use the same layout for the locks and elections
-- that they implement themselves, so both kinds of clients can share a name.
--
-- A call writes its key (join), waits until no older key is left (wait_for_ownership), and confirms
-- that its own key still exists (take_ownership). If it ends before that, it removes the key
-- (leave). A client that repeats a call uses the same key, so calls recognize their own write by
-- the key's `version`, which is the revision of its last write.
local capacity = require "etcd.capacity"
local codes = require "etcd.codes"
local core = require "moonkeeper.core"
local cursor = require "moonkeeper.util.cursor"
local lease = require "etcd.lease"
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local txn = require "etcd.txn"

local lock = {}

local DEFAULT_TTL = 60 -- seconds, as in etcd
local RETRY_MS = 100
local LEAVE_TIMEOUT_MS = 60000 -- outlasts an election
local LOCAL_READ = { read = "local" }

-- ---- shared with the Election service -----------------------------------------------------------

function lock.prefix_of(request)
  return (request.name or "") .. "/"
end

--- Returns the requested lease ID. If there is none, grants a lease that is never renewed, as etcd
--- does.
function lock.lease_of(id, req)
  if (id or 0) ~= 0 then
    return id
  end
  return lease.grant({ TTL = DEFAULT_TTL }, req).ID
end

--- Proposes a kv command. In these services, etcd reports a missing lease with the status UNKNOWN.
function lock.propose(command, args)
  local result, err = messages.request("propose", command, args)
  if err and err.reason == "lease_not_found" then
    messages.fail(codes.UNKNOWN, "etcdserver: requested lease not found")
  end
  return messages.check(result, err)
end

--- Returns { item, index }: the first record that the arguments of a cursor select, if any, and the
--- revision.
function lock.find(args, opts)
  args.limit = 1
  local records <close> = messages.check(cursor.open(args, opts))
  return { item = records.page.items[1], index = records.page.index }
end

--- Calls fn until it raises no transient error. An election or an overload must not end a long
--- wait.
function lock.retry(fn, ...)
  while true do
    local result, err = messages.try(fn, ...)
    if not err then
      return result
    end
    if err.grpc_code ~= codes.UNAVAILABLE then
      error(err, 0)
    end
    mk.task.sleep(RETRY_MS)
  end
end

-- ---- the queue ----------------------------------------------------------------------------------

---@class etcd.Place The position of one call in a queue.
---@field prefix string
---@field key string
---@field lease integer
---@field is_owner boolean? An owner's key is not removed when its call ends.
---@field written integer Revision at which this call wrote the key.
---@field created integer? Creation revision of the key, which determines its position.
---@field has_predecessor boolean? Whether this call has seen a key ahead of its own.

-- Removes the key of a call that has failed or was canceled. The client may already have repeated
-- the call on another node, and may even own the lock. The key is therefore removed only if no
-- other call has written it. Nothing waits for the removal, because a canceled task has little
-- time. If it fails, the key remains until its lease ends.
local function leave(place)
  if place.is_owner then
    return
  end
  local compare = { { key = place.key, version = place.written } }
  -- Unless another key was ahead, a key that existed before this call may belong to the owner, who
  -- has merely repeated its call. In that case, only a key that this call has created is removed.
  if not place.has_predecessor then
    table.insert(compare, { key = place.key, created = place.written })
  end
  core.notify(
    "propose",
    "kv",
    "txn",
    { compare = compare, ops = { { op = "delete", key = place.key } } },
    { timeout_ms = LEAVE_TIMEOUT_MS }
  )
end

-- Writes the key of a call and returns its place. leave() runs when the current task ends.
--
-- The key is written even if it exists. That keeps its position, and protects it from the leave()
-- of an earlier call. If the outcome is unknown, the key is left to its lease, because only the
-- revision tells whose write it is. A client's cancellation does not interrupt this function; it
-- takes effect only if the call has to wait.
local function join(request, value, req)
  local prefix = lock.prefix_of(request)
  local id = lock.lease_of(request.lease, req)
  -- etcd formats a negative ID with a sign, whereas %x would give its two's complement.
  local key = prefix .. ("%s%x"):format(id < 0 and "-" or "", math.abs(id))
  local written = lock.propose("set", { key = key, value = value, lease = id }).index
  local place = { prefix = prefix, key = key, lease = id, written = written }
  mk.task.defer(function()
    leave(place)
  end)
  return place
end

local function fail_expired()
  messages.fail(codes.UNKNOWN, "mutex: session is expired")
end

-- Returns the revision at which the key was still in its place and the key's version, or raises an
-- error.
local function check_place(place, opts)
  local own = lock.find({ key = place.key, keys_only = true }, opts)
  if not own.item then
    fail_expired()
  end
  -- The first check learns the position. A later difference means that the key was deleted and
  -- created again.
  place.created = place.created or own.item.created
  if own.item.created ~= place.created then
    fail_expired()
  end
  return own.index, own.item.version
end

-- Returns the revision at which a call without a predecessor has become the owner. If an abandoned
-- call has written the key since, its leave() could still remove it, so the key is written once
-- more.
local function take_ownership(place, opts)
  local revision, version = check_place(place, opts)
  if version == place.written then
    return revision
  end
  local result = lock.propose("txn", {
    compare = { { key = place.key, created = place.created } },
    ops = { { op = "set", key = place.key, keep_value = true, keep_lease = true } },
    otherwise = mk.array {},
  })
  if not result.succeeded then
    fail_expired()
  end
  return result.index
end

-- Finds the key directly ahead of a place, as lock.find() does. check_place() must have set
-- place.created.
-- A local read is sufficient, because no key can join ahead of a key that the node has applied.
local function find_predecessor(place)
  return lock.find({
    prefix = place.prefix,
    max_created = place.created - 1,
    sort = "created",
    descending = true,
    keys_only = true,
  }, LOCAL_READ)
end

-- Returns when the key may have changed. A gap or a failure of the watch also ends the wait.
local function wait_for_change(key, from)
  local watch <close> = messages.check(mk.kv.watch(key, { from_index = from }))
  mk.unstable.watch.set_options(watch, {
    first_key = key,
    end_key = key .. "\0", -- the next possible key, so that the range has only this one
    keeps_values_encoded = true,
  })
  repeat
    mk.unstable.watch.wait(watch)
    local _ <close> = capacity.claim_heap()
    local change, err = watch:next(0)
  until change or err.code ~= "timeout"
end

-- Waits until no key is ahead, and returns the result of take_ownership(). Each waiter watches only
-- its predecessor, so a release wakes one of them.
local function wait_for_ownership(place, req)
  local _ <close> = capacity.claim(req.user, capacity.watch_units(place))
  local found = lock.retry(find_predecessor, place)
  while found.item do
    lock.retry(wait_for_change, found.item.key, found.index + 1)
    found = lock.retry(find_predecessor, place)
  end
  return lock.retry(take_ownership, place) -- The lease may have ended in the meantime.
end

--- Joins a queue. Returns respond(place, header) if the caller is the owner, and otherwise a
--- function that waits until it is and then returns that response.
---@param request { name: string?, lease: integer? }
function lock.acquire(request, value, req, respond)
  local place = join(request, value, req)
  local function finish(revision)
    place.is_owner = true
    return respond(place, messages.header(revision))
  end
  check_place(place, LOCAL_READ) -- sets place.created
  if find_predecessor(place).item then
    place.has_predecessor = true
    return function()
      return finish(wait_for_ownership(place, req))
    end
  end
  -- The key may have been deleted with its predecessor.
  return finish(take_ownership(place, LOCAL_READ))
end

-- ---- requests -----------------------------------------------------------------------------------

local function lock_response(place, header)
  return { header = header, key = place.key }
end

function lock.lock(request, req)
  return lock.acquire(request, "", req, lock_response)
end

function lock.unlock(request, req)
  return { header = txn.delete({ key = request.key }, req).header }
end

return lock
