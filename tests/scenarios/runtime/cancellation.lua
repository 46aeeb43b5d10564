-- A cancellation looks the same in every scope and every waiting function, and it ends every loop.
local mk = require "moonkeeper"
local source_app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local function start()
  local c = t.cluster { n = 3 }
  c:start()
  return c, c:wait_leader()
end

for _, scope in ipairs {
  { "leader-only work", "mk.while_leader('w', work)", "mk.raft.transfer_leadership()" },
  {
    "a subscription",
    "mk.kv.subscribe('s', 'k', work) mk.task.sleep(500) mk.kv.set('k', 1)",
    "mk.raft.transfer_leadership()",
  },
  { "a singleton", "s = mk.singleton('s', work)", "s:stop()" },
  {
    "a message handler",
    "mk.cluster.handle('h', work)",
    "mk.cluster.call(mk.info().id, 'h', 1, 100)",
  },
  { "with_timeout", "", "mk.task.with_timeout(100, work)" },
} do
  t.it("the code is canceled in " .. scope[1], function()
    local c <close>, leader = start()
    t.eq(
      t.ok(leader:eval(([[
      local codes, s = {}
      local function work()
        while true do table.insert(codes, select(2, pcall(mk.task.sleep, 60000)).code) end
      end
      %s mk.task.sleep(1000) %s mk.task.sleep(500)
      return codes]]):format(scope[2], scope[3]))),
      { "canceled" }
    )
    c:wait_leader()
  end)
end

t.it("a waiting function raises the cancellation even if it need not wait", function()
  local c <close>, leader = start()
  c:program("true", { run_ms = 1 })
  t.eq(
    t.ok(leader:eval [[
    local event, channel, child = mk.task.event(), mk.task.channel(2), mk.task.spawn(os.time)
    local lease, watch = mk.lease.grant(5000), mk.kv.watch "k"
    local process, tcp, udp = mk.exec.spawn({ "true" }, { stdout = "capture" }), mk.net.tcp(), mk.net.udp()
    event:set() channel:send(1) lease:revoke() watch:close() process:wait()
    local wrong = {}
    for i, call in ipairs {
      { event.wait, event }, { event.wait_until, event, os.time }, { child.join, child },
      { channel.send, channel, 1 }, { channel.recv, channel }, { watch.next, watch }, { watch.wait, watch },
      { lease.wait_end, lease }, { lease.wait_renewal, lease }, { lease.run, lease, os.time },
      { process.wait, process }, { process.read_line, process }, { process.write, process, "x" },
      { tcp.send, tcp, "x" }, { tcp.receive, tcp }, { udp.receive, udp }, { mk.net.connect, "h:1" },
      { mk.raft.wait_leader }, { mk.kv.get, "k" }, { mk.kv.set, "k", 1 }, { mk.kv.list, "k" },
      { mk.lock.acquire, "l" }, { mk.lease.grant, 5000 }, { mk.exec.run, { "true" } }, { mk.fs.read, "f" },
      { mk.http.get, "http://h/" }, { mk.cluster.call, mk.info().id, "h", 1 }, { mk.task.scope, os.time },
      { mk.task.with_timeout, 1, os.time }, { mk.task.map, {}, 1, os.time }, { mk.task.try, error },
    } do
      mk.task.with_timeout(1, function()
        pcall(mk.task.sleep, 1000)
        local ok, err = pcall(table.unpack(call))
        if ok or err.code ~= "canceled" then table.insert(wrong, i) end
      end)
    end
    return wrong]]),
    {}
  )
end)

local function wait()
  mk.task.sleep(1000)
end

for _, loop in ipairs {
  {
    "mk.task.try",
    0,
    function()
      mk.task.try(wait)
    end,
  },
  {
    "xpcall",
    1,
    function()
      xpcall(wait, tostring)
    end,
  },
  {
    "coroutine.resume",
    1,
    function()
      coroutine.resume(coroutine.create(wait))
    end,
  },
  {
    "nested calls of pcall",
    2,
    function()
      pcall(pcall, wait)
    end,
  },
} do
  t.it("a cancellation ends a loop around " .. loop[1], function()
    local rounds = 0
    mk.task.with_timeout(1, function()
      while rounds < 100 do
        loop[3]()
        rounds = rounds + 1
      end
    end)
    t.eq(rounds, loop[2])
  end)
end

t.it("a cancellation ends recursive retries", function()
  local depth = 0
  local function retry()
    depth = depth + 1
    if not pcall(wait) then
      retry()
    end
  end
  mk.task.with_timeout(1, retry)
  t.eq(depth, 17)
end)

t.it("cleanup code can catch the cancellation at each step, and other errors repeatedly", function()
  local caught = 0
  local function attempt(fn)
    caught = caught + (pcall(fn) and 0 or 1)
  end
  mk.task.with_timeout(1, function()
    mk.task.defer(function()
      for _ = 1, 3 do
        attempt(error)
      end
    end)
    attempt(wait)
    attempt(wait)
    for _ = 1, 3 do
      attempt(error)
    end
    wait()
  end)
  t.eq(caught, 8)
  t.eq({ mk.task.try(error, "failure", 0) }, { false, "failure" })
end)

t.it("a daemon that starts its successor cannot keep an app from stopping", function()
  local script = "tests/scenarios/scripts/respawning_daemon.lua"
  local c <close> = t.cluster { n = 1, scripts = { script } }
  c:start()
  c:wait_leader()
  t.ok(c:reload(1, { scripts = { { script = script, config = { changed = true } } } }))
end)

for name, cleanup in pairs {
  ["keeps a lock"] = 'assert(mk.lock.acquire "l") mk.task.sleep(1000)',
  ["waits for a program [slow]"] = 'mk.lock.with("l", function() assert(mk.exec.run { "work" }) end)',
} do
  t.it("an app stops promptly after the deferred function of a daemon " .. name, function()
    local source = [[
      mk.task.spawn_daemon(function()
        mk.task.defer(function() %s note "finished" end)
        idle()
      end)]]
    local c <close> = source_app.start(source:format(cleanup), { work = { run_ms = 1000 } })
    local since_ms = c:now_ms()
    t.ok(c:reload(1, { force = true }))
    t.ok(c:now_ms() - since_ms < 2000)
    c:run_for(100)
    t.eq(source_app.list_notes(c), { "finished" })
  end)
end

t.it("daemons stop after the other tasks, including one that has outlived its parent", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  t.ok(c:deploy("orphan", "tests/scenarios/scripts/orphan.lua", { trial_ms = 0 }))
  t.ok(c:remove_app "orphan")
  c:run_for(2000)
  local stops = c:events { name = "orphan.stopped" }
  t.eq({ stops[1].payload.task, stops[2].payload.task }, { "orphan", "daemon" })
end)

for _, read in ipairs {
  {
    "a blocking query",
    "mk.raft.query('kv', 'get', { key = 'k' }, { changed_from = version, timeout_ms = 60000 })",
  },
  { "a query of a future index", "mk.kv.get('k', { index = 1000, timeout_ms = 60000 })" },
  { "a list at a future index", "mk.kv.list('k', { index = 1000, timeout_ms = 60000 })" },
  { "a poll for changes", "require('moonkeeper.core').changes('k', version + 1, 60000)" },
} do
  t.it(read[1] .. " stops counting as pending when its task is canceled", function()
    local c <close> = t.cluster { n = 3, limits = { pending = 16 } }
    c:start()
    local leader = c:wait_leader()
    t.ok(leader:eval(([[
      assert(mk.kv.set("k", 1))
      local version = select(3, mk.kv.get "k").version
      local function read() return assert(%s) end
      local survivor = mk.task.spawn(read)
      for _ = 1, 100 do assert(not mk.task.with_timeout(5, read)) end
      assert(not survivor:is_done())
      survivor:cancel()
      return true]]):format(read[2])))
    for id = 1, 3 do
      t.eq(c:node(id):eval "return (assert(mk.kv.get 'k'))", 1)
    end
  end)
end

t.it(
  "a read that waits for a leader stops counting as pending when its task is canceled",
  function()
    local c <close> = t.cluster { n = 3, limits = { pending = 16 } }
    c:start()
    c:wait_leader()
    c:stop(2)
    c:stop(3)
    t.ok(c:node(1):eval [[
    for _ = 1, 200 do
      assert(not mk.task.with_timeout(5, function() return assert(mk.raft.barrier(60000)) end))
    end
    return true]])
  end
)

t.it("a list that is canceled before its first page arrives leaves no cursor", function()
  local c <close> = t.cluster { n = 1, limits = { range_bytes = 1 << 20 } }
  c:start()
  t.eq(
    t.ok(c:wait_leader():eval [[
    for i = 1, 30 do assert(mk.kv.set("k" .. i, ("x"):rep(60000))) end
    for _ = 1, 1000 do
      local list = mk.task.spawn(mk.kv.list, "k")
      mk.task.sleep(0)
      list:cancel()
      assert(mk.kv.get "other" == nil)
    end
    return #assert(mk.kv.list "k")]]),
    30
  )
end, { seeds = 1 })
