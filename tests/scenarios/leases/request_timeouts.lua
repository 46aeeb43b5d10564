-- The default timeout of the requests that work under a key lease sends to the cluster.
local t = require "moonkeeper.test"

t.requires "sim"

-- Each context calls probe(), which waits until the test has injected its fault, and then times a
-- request.
local PRELUDE = [[
  blocked, waited_ms = blocked or mk.task.event(), waited_ms or {}
  local function probe()
    blocked:wait()
    local start_ms = mk.time.now_ms()
    local _, err = %s
    waited_ms[%d] = err and mk.time.now_ms() - start_ms
  end
  return mk.task.spawn(function() %s end) and true ]]

local WRITE = "mk.kv.set('k', 1)"
local DEFAULT_MS = { 5000, 5200 }
local LEASE_MS = { 16000, 19000 }

local function check(rows, block)
  local c <close> = t.cluster {}
  c:start()
  local node = c:node(c:wait_leader().id % 3 + 1)
  for i, row in ipairs(rows) do
    t.ok(node:eval(PRELUDE:format(row.request or WRITE, i, row.context)))
  end
  c:run_for(8000)
  block(c, node.id)
  t.ok(node:eval "blocked:set() return true")
  c:run_for(23000)
  for i, row in ipairs(rows) do
    local name = row.request or row.context
    local waited_ms = t.ok(node:eval(("return waited_ms[%d]"):format(i)), name)
    t.ge(waited_ms, row.ms[1], name)
    t.le(waited_ms, row.ms[2], name)
  end
end

-- The renewals still succeed, because the leader answers them.
t.it("a write to a hung disk waits for the time that was left of the lease [slow]", function()
  check({
    { context = "mk.lock.with('a', probe)", ms = LEASE_MS },
    { context = "mk.lock.acquire 'b' mk.task.scope(probe)", ms = LEASE_MS },
    { context = "mk.singleton('c', function() mk.timer.after(0, probe) end)", ms = LEASE_MS },
    { context = "mk.singleton('d', probe, { exclusive = false, ttl_ms = 17000 })", ms = LEASE_MS },
    {
      context = "local q = mk.queue 'q' q:define('k', { run = probe }) q:submit 'k'",
      ms = { 12000, 20000 },
    },
    {
      context = "mk.lock.with('e', function() mk.lock.with('f', { ttl_ms = 60000 }, probe) end)",
      ms = LEASE_MS,
    },
    { context = "mk.lock.with('g', { ttl_ms = 3000 }, probe)", ms = DEFAULT_MS },
    { context = "mk.lock.acquire('h'):release() probe()", ms = DEFAULT_MS },
    { context = "mk.lock.acquire 'i' mk.task.spawn_daemon(probe):wait()", ms = DEFAULT_MS },
  }, function(c, id)
    c:disk(id, "stall", { ms = 60000 })
    -- A follower applies entries until too much data is waiting for its disk.
    t.ok(c:leader():eval "for _ = 1, 40 do mk.kv.set('filler', ('x'):rep(500000)) end return true")
  end)
end)

t.it("the lease sets the timeout of every kind of request that has none", function()
  local rows = {
    { request = "mk.kv.get 'k'", ms = LEASE_MS },
    { request = "mk.kv.get('k', { revision = 1 })", ms = LEASE_MS },
    { request = "mk.kv.list 'k'", ms = LEASE_MS },
    { request = "mk.kv.count 'k'", ms = LEASE_MS },
    { request = "mk.raft.barrier()", ms = LEASE_MS },
    { request = "lease:revoke()", ms = LEASE_MS },
    { request = "mk.queue('q'):submit 'k'", ms = LEASE_MS },
    { request = "mk.queue('q'):get 'id'", ms = LEASE_MS },
    { request = "mk.kv.set('k', 1, { timeout_ms = 5000 })", ms = DEFAULT_MS },
    { request = "mk.kv.get('k', { changed_from = 0 })", ms = DEFAULT_MS },
  }
  for i, row in ipairs(rows) do
    row.context = ("lease = mk.lease.grant(60000) mk.lock.acquire 'l%d' probe()"):format(i)
  end
  check(rows, function(c, id)
    c:isolate(id)
  end)
end)
