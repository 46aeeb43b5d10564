-- The etcd Election service. An election is a queue as in etcd.lock, whose owner is the leader. In
-- this file, "leader" always means that client, and never the Raft leader. etcd reports the errors
-- of this service with the status UNKNOWN.
--
-- A `place` is the etcd.Place of a candidate. A `leader` in a request is the LeaderKey that
-- Campaign has returned.
local capacity = require "etcd.capacity"
local codes = require "etcd.codes"
local lock = require "etcd.lock"
local messages = require "etcd.messages"
local mk = require "moonkeeper"
local range = require "etcd.range"

local election = {}

local function campaign_response(place, header)
  return {
    header = header,
    leader = {
      name = place.prefix:sub(1, -2), -- without the slash
      key = place.key,
      rev = place.created,
      lease = place.lease,
    },
  }
end

function election.campaign(request, req)
  return lock.acquire(request, request.value or "", req, campaign_response)
end

-- Runs an operation on the key of a campaign, unless that key has been deleted since. In that case,
-- the empty branch `otherwise` runs, so that the result has succeeded = false instead of being a
-- conflict.
local function change_key(leader, op)
  op.key = leader.key
  return lock.propose("txn", {
    compare = { { key = leader.key, created = leader.rev or 0 } },
    ops = { op },
    otherwise = mk.array {},
  })
end

local function check_leader(request)
  local leader = request.leader
  if not leader then
    messages.fail(codes.UNKNOWN, '"leader" field must be provided')
  end
  range.check_key(leader)
  return leader
end

function election.proclaim(request, req)
  local leader = check_leader(request)
  local result = change_key(
    leader,
    { op = "set", value = request.value or "", lease = lock.lease_of(leader.lease, req) }
  )
  if not result.succeeded then
    messages.fail(codes.UNKNOWN, "election: not leader")
  end
  return { header = messages.header(result.index) }
end

function election.resign(request)
  local result = change_key(check_leader(request), { op = "delete" })
  return { header = messages.header(result.index) }
end

local function leader_response(record, revision)
  return { header = messages.header(revision), kv = messages.record(record) }
end

function election.leader(request)
  local found = lock.find { prefix = lock.prefix_of(request), sort = "created" }
  if not found.item then
    messages.fail(codes.UNKNOWN, "election: no leader")
  end
  return leader_response(found.item, found.index)
end

-- ---- Observe ------------------------------------------------------------------------------------
-- Values are read inside Stream:send_lazily, so that a client that does not read holds none in the
-- heap.

---@class etcd.Observer
---@field stream etcd.Stream
---@field prefix string
---@field key string? Key of the leader, or nil if there is none.
---@field revision integer? Revision up to which the election has been reported.
---@field sent string? Identifies the last record that was sent.

-- Notes the leader's record. Returns the response for it, or nil if the client already has it.
local function report(observer, record, revision)
  observer.key = record.key
  observer.revision = revision
  local identity = record.version .. ":" .. record.key
  if identity == observer.sent then
    return nil -- After a gap, the record can be unchanged.
  end
  observer.sent = identity
  return leader_response(record, revision)
end

-- Reads the current leader into the observer. Returns the response for it, or nil if there is
-- nothing to send.
local function read_leader(observer)
  local found = lock.find { prefix = observer.prefix, sort = "created" }
  observer.key = nil
  observer.revision = found.index
  return found.item and report(observer, found.item, found.index)
end

-- Returns the response to the next change, if any. Closes the watch when the leader must be read
-- again.
local function read_change(observer, watch)
  local change, err = watch:next(0)
  if not change then
    if err.code ~= "timeout" then
      messages.raise(err)
    end
    return nil
  end
  if change.type == "gap" then
    watch:close()
    return nil
  end
  if observer.key and change.key ~= observer.key then
    return nil -- The key belongs to a candidate that is still waiting.
  end
  if change.type == "set" then
    return report(observer, change, change.index)
  end
  watch:close() -- The leader's key has been deleted.
  return nil
end

-- Reports each value of one leader, and returns when the leader must be read again.
-- Without a leader, the first key that is written becomes the leader.
local function follow_leader(observer)
  local watch <close> =
    messages.check(mk.kv.watch(observer.prefix, { from_index = observer.revision + 1 }))
  mk.unstable.watch.set_options(watch, { keeps_values_encoded = true })
  while not watch.closed do
    mk.unstable.watch.wait(watch)
    observer.stream:send_lazily(read_change, observer, watch)
  end
end

--- Checks that the user may observe, so that the JSON gateway can report an error as an HTTP
--- status.
function election.check(request)
  lock.find({ prefix = lock.prefix_of(request), keys_only = true }, { read = "local" })
end

---@param stream etcd.Stream
function election.observe(stream)
  local observer = { stream = stream, prefix = lock.prefix_of(stream.receive() or {}) }
  local _ <close> = capacity.claim(stream.req.user, capacity.watch_units { key = observer.prefix })
  while true do
    lock.retry(stream.send_lazily, stream, read_leader, observer)
    follow_leader(observer)
  end
end

return election
