-- Renewals of several keepalive streams of bundled:etcd that share a command, called on a node.
local t = require "moonkeeper.test"

t.requires "sim"

-- connect(id, ttl) grants a lease unless ttl is nil, and opens a stream that has renewed it once.
-- renew(client) sends a request. Its response sets the client's `ttl` and `latency_ms`.
local PRELUDE = [[
  package.path = "scripts/?.lua"
  local keepalive, messages = require "etcd.keepalive", require "etcd.messages"
  clients = {}
  function renew(client, id)
    client.ttl, client.sent_ms = nil, mk.time.now_ms()
    client.requests:send { ID = id or client.id }
  end
  function connect(id, ttl)
    if ttl then require("etcd.lease").grant({ ID = id, TTL = ttl }, { headers = {} }) end
    local client = { id = id, requests = mk.task.channel(9) }
    local stream = { req = {}, claim = require("etcd.capacity").claim(nil, 0), lock = function() end }
    function stream.receive() return client.requests:recv() end
    function stream.write(_, response)
      client.ttl, client.latency_ms = response.TTL, mk.time.now_ms() - client.sent_ms
    end
    renew(client)
    keepalive.open(stream)
    client.task = mk.task.spawn(function()
      client.err = select(2, messages.try(mk.task.scope, keepalive.serve, stream))
      client.latency_ms = mk.time.now_ms() - client.sent_ms
    end)
    clients[id] = client
  end
  -- The first renewal is sent at once, so that the next group waits as long as a group can.
  function renew_in_turn(...)
    for _, id in ipairs { ... } do
      renew(clients[id])
      mk.task.sleep(1)
    end
  end
  function collect(field)
    local values = {}
    for id, client in ipairs(clients) do values[id] = client[field] or false end
    return values
  end
  return true
]]

local COMMIT_MS = 40 -- more than a renewal takes that does not wait

-- Returns a cluster and a follower that serves the streams.
local function start()
  local c = t.cluster { n = 3 }
  c:start()
  local follower = c:node(c:wait_leader().id % 3 + 1)
  t.ok(follower:eval(PRELUDE))
  return c, follower
end

local function run(node, source, ...)
  return t.ok(node:eval(source .. " return true", ...))
end

local function collect(node, field)
  return t.ok(node:eval("return collect(...)", field))
end

local function get_index(c)
  return c:query("kv", "lease", { id = 1 }).index
end

t.it("periodic renewals of many streams share a few entries, and keep their own TTLs", function()
  local c <close>, node = start()
  run(node, "for id = 1, 70 do connect(id, 60 + id) end")
  c:run_for(1000)
  local before = get_index(c)
  run(node, "for id = 1, 70 do renew_in_turn(id) end")
  c:run_for(100 + COMMIT_MS)
  for id, ttl in ipairs(collect(node, "ttl")) do
    t.eq(ttl, 60 + id)
    t.gt(c:query("kv", "lease", { id = id }).remaining_ms, ttl * 1000 - 500)
  end
  t.lt(get_index(c) - before, 10)
end)

-- A client that renews a lease of 2 s every second can miss its node for almost a second. The stall
-- that begins just before its group is sent is the worst case.
t.it(
  "a renewal that waits for its group does not shorten the stall that a lease survives",
  function()
    local c <close>, node = start()
    for _, is_native in ipairs { false, true } do
      for _, waited_ms in ipairs { 10, 50, 95 } do
        run(node, "connect(1, 2)")
        if is_native then
          t.ok(c:propose("kv", "lease_grant", { id = 2, ttl_ms = 2000 }))
        end
        run(node, "connect(2, ...)", not is_native and 2 or nil)
        run(node, "mk.task.sleep(1000 - clients[2].latency_ms) renew_in_turn(1, 2)")
        c:run_for(waited_ms)
        c:pause(node.id)
        c:run_for(1000 - COMMIT_MS)
        c:resume(node.id)
        c:run_for(200)
        t.eq(collect(node, "ttl"), { 2, 2 })
        for id = 1, 2 do
          t.eq(c:propose("kv", "lease_revoke", { id = id }).revoked, true)
        end
      end
    end
  end
)

t.it("a renewal waits only if its lease has a margin and its client pauses", function()
  local c <close>, node = start()
  t.ok(c:propose("kv", "lease_grant", { id = 3, ttl_ms = 60000 }))
  run(node, "connect(1, 60) connect(2, 60) connect(3) connect(4, 60) mk.task.sleep(1000)")
  run(node, "connect(5, 60) renew_in_turn(1, 2, 3, 4, 5) renew(clients[4], 3)")
  c:run_for(COMMIT_MS)
  -- The first client is alone so far, and the fourth has added a request that cannot wait.
  t.eq(collect(node, "ttl"), { 60, false, 60, 60, 60 })
  c:run_for(100)
  t.eq(collect(node, "ttl"), { 60, 60, 60, 60, 60 })
end)

t.it("a group's other renewals succeed if one lease has ended", function()
  local c <close>, node = start()
  run(node, "for id = 1, 4 do connect(id, 60) end mk.task.sleep(1000)")
  t.ok(c:propose("kv", "lease_revoke", { id = 3 }))
  run(node, "renew_in_turn(1, 2, 3, 4)")
  c:run_for(100 + 3 * COMMIT_MS)
  t.eq(collect(node, "ttl"), { 60, 60, 0, 60 })
end)

t.it("a group's other renewals succeed if the stream that sends it has ended", function()
  local c <close>, node = start()
  run(node, "for id = 1, 4 do connect(id, 60) end")
  for _, waited_ms in ipairs { 10, 98 } do -- before and after it has sent the group
    run(node, "connect(2) mk.task.sleep(1000) renew_in_turn(1, 2, 3, 4)")
    run(node, "mk.task.sleep(...) clients[2].task:cancel()", waited_ms)
    c:run_for(COMMIT_MS)
    t.eq(collect(node, "ttl"), { 60, false, 60, 60 })
  end
end)

t.it("a node without a quorum ends all streams of a group after one timeout", function()
  local c <close>, node = start()
  run(node, "for id = 1, 3 do connect(id, 60) end mk.task.sleep(1000)")
  c:isolate(node.id)
  run(node, "renew_in_turn(1, 2, 3)")
  c:run_for(7000)
  for _, err in ipairs(collect(node, "err")) do
    t.eq(err and err.grpc_code, 14)
  end
end)
