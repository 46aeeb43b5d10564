-- Keepalive streams of bundled:etcd, called on a node.
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

-- Serves a stream with `count` requests, in which every other ID is that of a lease. Returns the
-- time taken.
local RUN_STREAM = [[
  package.path = "scripts/?.lua"
  local count, received, answered, start_ms = ..., 0, 0, mk.time.now_ms()
  local stream = { req = {}, claim = require("etcd.capacity").claim(nil, 0), lock = function() end }
  local function id_of(number) return number % 2 == 0 and 7 or -number end
  function stream.receive()
    received = received + 1
    return received <= count and { ID = id_of(received) } or nil
  end
  function stream.write(_, response)
    answered = answered + 1
    assert(response.ID == id_of(answered) and response.TTL == (response.ID == 7 and 60 or 0))
  end
  mk.task.scope(require("etcd.keepalive").serve, stream)
  assert(answered == count and stream.claim.units == 0)
  return mk.time.now_ms() - start_ms
]]

t.it("a stream renews thousands of leases in the time of a few commits [slow]", function()
  local c <close> = t.cluster { n = 3 }
  c:start()
  local follower = c:node(c:wait_leader().id % 3 + 1)
  t.ok(c:propose("kv", "lease_grant", { id = 7, ttl_ms = 60000 }))
  for id = 1, 3 do
    c:disk(id, "slow", { ms = 100 })
  end
  t.lt(t.ok(follower:eval(RUN_STREAM, 2500)), 1500)
end)

-- Renews the leases 1 to 32 over one stream. Returns the TTLs in the responses.
local RENEW_ALL = [[
  package.path = "scripts/?.lua"
  local id, ttls = 0, {}
  local stream = { req = {}, claim = require("etcd.capacity").claim(nil, 0), lock = function() end }
  function stream.receive()
    id = id + 1
    return id <= 32 and { ID = id } or nil
  end
  function stream.write(_, response) ttls[response.ID] = response.TTL end
  mk.task.scope(require("etcd.keepalive").serve, stream)
  return ttls
]]

local function grant_all(c)
  local ttls = {}
  for id = 1, 32 do
    ttls[id] = 60 + id
    t.ok(c:propose("kv", "lease_grant", { id = id, ttl_ms = ttls[id] * 1000 }))
  end
  return ttls
end

t.it("concurrent renewals share log entries, and each lease keeps its TTL", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  local leader = c:wait_leader()
  local ttls = grant_all(c)
  c:run_for(2000)
  local before = c:query("kv", "lease", { id = 32 })
  t.eq(t.ok(leader:eval(RENEW_ALL)), ttls)
  local after = c:query("kv", "lease", { id = 32 })
  t.lt(after.index - before.index, 5)
  t.lt(before.remaining_ms, after.remaining_ms)
end)

t.it("a combined renewal does not confirm a lease that has just been revoked", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  local leader = c:wait_leader()
  local ttls = grant_all(c)
  c:disk(1, "slow", { ms = 50 })
  ttls[5] = 0
  local revoke = [[mk.task.spawn(mk.raft.propose, "kv", "lease_revoke", { id = 5 })]]
  t.eq(t.ok(leader:eval(revoke .. RENEW_ALL)), ttls)
end)

t.it("a combined renewal does not undo a concurrent change of a TTL", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  local leader = c:wait_leader()
  local ttls = grant_all(c)
  c:disk(1, "slow", { ms = 50 })
  ttls[5] = 600
  local change = [[mk.task.spawn(mk.raft.propose, "kv", "lease_keep", { id = 5, ttl_ms = 600000 })]]
  t.eq(t.ok(leader:eval(change .. RENEW_ALL)), ttls)
  t.eq(c:query("kv", "lease", { id = 5 }).ttl_ms, 600000)
end)

-- Serves a stream whose requests have the IDs 1 to `count`. `renew` stands in for the node.
local function serve(count, renew, held_units)
  package.path = package.path .. ";scripts/?.lua"
  local core = fakes.extend("moonkeeper.core", {
    request = function(_, ids)
      return renew(ids)
    end,
  })
  local keepalive = fakes.require("etcd.keepalive", { ["moonkeeper.core"] = core })
  local claim <close> = require("etcd.capacity").claim("ann", held_units or 0)
  local stream = { req = { user = "ann" }, claim = claim, lock = function() end }
  local seen = { received = 0, answered = 0, pending_max = 0 }
  function stream.receive()
    if seen.received == count then
      return nil
    end
    seen.received = seen.received + 1
    seen.pending_max = math.max(seen.pending_max, seen.received - seen.answered)
    return { ID = seen.received }
  end
  function stream.write(_, response)
    seen.answered = seen.answered + 1
    assert(response.ID == seen.answered)
  end
  seen.err = select(2, require("etcd.messages").try(mk.task.scope, keepalive.serve, stream))
  return seen
end

local function renew_in_random_time(ids)
  mk.task.sleep(math.random(100))
  return { ttls_ms = ids }
end

t.it("responses keep their order, and a stream holds a bounded number of requests", function()
  t.eq(
    serve(20000, renew_in_random_time),
    { received = 20000, answered = 20000, pending_max = 16384 }
  )
end)

t.it("a user without capacity can still renew leases, a few at a time", function()
  t.eq(
    serve(100, renew_in_random_time, 1 << 30),
    { received = 100, answered = 100, pending_max = 32 }
  )
end)

t.it("a renewal that fails ends the stream after the earlier responses", function()
  local seen = serve(2000, function(ids)
    if ids[1] == 1025 then
      return nil, { code = "denied" }
    end
    mk.task.sleep(10)
    return { ttls_ms = table.move(ids, 1, math.min(#ids, 600), 1, {}) }
  end)
  t.eq({ seen.answered, seen.err.grpc_code }, { 1024, 7 })
end)

t.it("the node reports the renewals that precede a failure", function()
  local c <close> = t.cluster { n = 1, limits = { pending = 16 } }
  c:start()
  c:wait_leader()
  t.ok(c:propose("kv", "lease_grant", { id = 7, ttl_ms = 60000 }))
  t.eq(
    t.ok(c:node(1):eval [[
    local core, many = require "moonkeeper.core", {}
    for i = 1, 40 do many[i] = 7 end
    return { core.request("renew_leases", { 7, 0, 8 }).ttls_ms, core.request("renew_leases", { 0 }),
      #core.request("renew_leases", many).ttls_ms, select(2, core.request("renew_leases", { "7" })).code }
  ]]),
    { { 60000, 0, 0 }, { ttls_ms = { 0 } }, 32, "invalid" }
  )
end)
