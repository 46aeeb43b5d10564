-- Keepalive streams of bundled:etcd, called on a node.
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

-- Serves a stream with `count` requests, in which every other ID is that of a lease. Returns the time taken.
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
