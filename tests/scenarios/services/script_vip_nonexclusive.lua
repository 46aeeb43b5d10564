-- Tests bundled:vip with `exclusive = false` and the default timeouts.
local t = require "moonkeeper.test"
local Network = require "lib.vip_network"
local wait_healthy = require "lib.wait_healthy"

t.requires "sim" -- for c:program()

local OPTIONS = { seeds = 5, timeout_ms = 300000 }
local A, LIFETIME_MS = "10.0.0.100", 3000

local function deploy(c, settings)
  settings = settings or {}
  settings.address, settings.interface, settings.exclusive = A .. "/24", "eth0", false
  settings.check = { http = "http://service/" }
  return c:deploy("vip", "bundled:vip", { config = { addresses = { settings } }, trial_ms = 0 })
end

-- Returns a network in which n1 holds A and is the leader.
local function start(settings)
  local net = Network.attach(t.cluster {})
  local c = net.c
  net.sick = { [2] = true, [3] = true }
  c:http_server("http://service/", function(node)
    return { status = net.sick[node.id] and 503 or 200 }
  end)
  c:start()
  t.ok(deploy(c, settings))
  net:wait_holder(A, 1, 5000)
  net.sick = {}
  t.ok(c:transfer(1))
  c:run_for(math.random(3000, 4000))
  return net, c
end

local function expect_uninterrupted(net)
  t.eq(net:list_holders(A), { 1 })
  t.eq(net:count_periods(A), 1)
end

local function wait_replaced(net, timeout_ms)
  local function find_successor()
    return net:find(A, 2) or net:find(A, 3)
  end
  return net.c:run_until(find_successor, timeout_ms, "a successor").node
end

local function wait_removed(net, timeout_ms)
  net.c:run_until(function()
    return not net:find(A, 1)
  end, timeout_ms, "the removal from n1")
end

local function control(c, name, record)
  t.ok(c:propose("kv", "set", { key = "mk.control/singleton/vip/" .. A .. name, value = record }))
end

t.it("moves within 3 s after a host failure, and expires on that host [slow]", function()
  local net <close>, c = start()
  c:crash(1, { host = true })
  local crashed_ms = c:now_ms()
  wait_replaced(net, 3000)
  wait_removed(net, crashed_ms + LIFETIME_MS - c:now_ms())
end, OPTIONS)

t.it("moves only after a stall that exceeds its stall_tolerance_ms [slow]", function()
  local net <close>, c = start { stall_tolerance_ms = 20000 }
  c:isolate(1)
  c:run_for(20000)
  c:heal()
  c:run_for(5000)
  expect_uninterrupted(net)
  c:pause(1)
  c:run_for(20000)
  c:resume(1)
  c:run_for(5000)
  expect_uninterrupted(net)
  c:crash(1, { host = true })
  wait_replaced(net, 35000)
end, OPTIONS)

for leader = 1, 2 do
  t.it(
    ("stays while both other hosts are down, and afterward; n%d leads [slow]"):format(leader),
    function()
      local net <close>, c = start()
      t.ok(c:transfer(leader))
      c:crash(2, { host = true })
      c:crash(3, { host = true })
      c:run_for(60000)
      t.eq(net:metric(1, "running", A), 1)
      c:restart(2)
      c:restart(3)
      wait_healthy(c, 20000)
      c:run_for(5000)
      expect_uninterrupted(net)
    end,
    OPTIONS
  )

  t.it(
    ("stays while all nodes are cut off from each other; n%d leads [slow]"):format(leader),
    function()
      -- Cluster time continues for an election timeout after the cut, which can use up the default
      -- TTL.
      local net <close>, c = start { ttl_ms = 2500 }
      t.ok(c:transfer(leader))
      c:partition({ 1 }, { 2 }, { 3 })
      c:run_for(10000)
      expect_uninterrupted(net)
      c:heal()
      c:run_for(5000)
      expect_uninterrupted(net)
    end,
    OPTIONS
  )
end

t.it("stays through an election that is longer than its lease [slow]", function()
  local net <close>, c = start { ttl_ms = 1000 }
  t.ok(c:transfer(2))
  c:crash(2, { host = true })
  c:run_for(5000)
  expect_uninterrupted(net)
end, OPTIONS)

t.it("is given up without a quorum if the check fails [slow]", function()
  local net <close>, c = start()
  c:partition({ 1 }, { 2 }, { 3 })
  c:run_for(5000)
  net.sick[1] = true
  wait_removed(net, 2200)
end, OPTIONS)

for _, disk in ipairs { "ok", "stall" } do
  t.it(
    ("a replaced holder gives way, and its successor announces; disk %s [slow]"):format(disk),
    function()
      local net <close>, c = start()
      c:isolate(1)
      local successor = wait_replaced(net, 3000)
      c:run_for(16000) -- The next regular announcement is 7 s away.
      t.eq(net:list_holders(A), { 1, successor })
      c:disk(1, disk, { ms = 20000 })
      c:heal()
      c:run_until(function()
        return c:node(1):eval "mk.raft.status().leader_id"
      end, 5000, "a leader for n1")
      wait_removed(net, 2000)
      c:run_for(300)
      t.eq(net.announced[A].node, successor)
      t.le(net.periods[1].until_ms, net.announced[A].at_ms)
      t.eq(net:list_holders(A), { successor })
    end,
    OPTIONS
  )
end

t.it("stays if its lease has ended and no other node has taken it [slow]", function()
  local net <close>, c = start { nodes = { "n1" } }
  c:isolate(1)
  c:run_for(10000)
  c:heal()
  c:run_for(10000)
  expect_uninterrupted(net)
  t.eq(net:metric(1, "starts_total", A), 2)
  wait_healthy(c, 5000)
end, OPTIONS)

t.it(
  "stays if the quorum is lost before the holder has a new lease, until its check fails [slow]",
  function()
    local net <close>, c = start { nodes = { "n1" } }
    c:isolate(1)
    c:run_for(10000)
    -- The node learns that its lease has ended, but cannot claim.
    c:disk(1, "stall", { ms = 60000 })
    c:heal()
    c:run_until(function()
      return net:metric(1, "running", A) == 0
    end, 5000, "the end of the lease")
    c:isolate(1)
    c:run_for(10000)
    expect_uninterrupted(net)
    net.sick[1] = true
    wait_removed(net, 2300)
  end,
  OPTIONS
)

t.it("a paused holder loses it, and does not restore it after it was replaced [slow]", function()
  local net <close>, c = start()
  c:pause(1)
  wait_removed(net, LIFETIME_MS)
  c:run_for(3000)
  c:resume(1)
  c:run_for(3000)
  t.eq(#net.periods, 2)
end, OPTIONS)

for name, act in pairs {
  ["a shutdown"] = function(c)
    c:stop(1)
  end,
  ["a shutdown without a quorum"] = function(c)
    c:partition({ 1 }, { 2 }, { 3 })
    c:run_for(3000)
    c:stop(1)
  end,
  ["a drain"] = function(c)
    c:drain(1)
  end,
  ["singletons stop"] = function(c)
    control(c, "/order", { state = "stopped", user = "ann" })
  end,
  ["singletons move"] = function(c)
    local holder = t.ok(c:query("kv", "get", { key = "lock/singleton/vip/" .. A .. "/holder" }))
    control(c, "", { token = holder.version, node = "n2", user = "ann" })
  end,
  ["the removal of the app"] = function(c)
    c:remove_app "vip"
  end,
} do
  t.it(name .. " removes it before another node adds it [slow]", function()
    local net <close>, c = start()
    act(c)
    wait_removed(net, 500)
    c:run_for(2000)
    t.eq(net:find(A, 1), nil)
    net:count_periods(A)
  end, OPTIONS)
end

t.it("a singleton that is not exclusive refuses cleanup commands", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  t.match(
    t.ok(c:node(1):eval [[
    local done, message = mk.task.event()
    mk.singleton("a", function()
      message = select(2, pcall(mk.exec.defer, { "undo" }))
      done:set()
    end, { exclusive = false, ttl_ms = 500 })
    done:wait()
    return message ]]),
    "exclusive = false"
  )
end)

for leader = 1, 2 do
  t.it(
    ("does not fail over when it is replaced or removed; n%d leads [slow]"):format(leader),
    function()
      local net <close>, c = start()
      t.ok(c:transfer(leader))
      local other = "10.0.0.101"
      local addresses = { { address = other .. "/24", interface = "eth0", exclusive = false } }
      t.ok(c:deploy("vip", "bundled:vip", { config = { addresses = addresses } }))
      t.ok(c:remove_app "vip")
      c:run_for(2 * LIFETIME_MS)
      for _, address in ipairs { A, other } do
        t.eq({ net:count_periods(address), net:list_holders(address) }, { 1, {} }, address)
      end
    end
  )
end

t.it("is renewed at most once per second after its lease has ended", function()
  local net <close>, c = start { nodes = { "n1" }, ttl_ms = 1000 }
  c:isolate(1)
  c:run_for(5000)
  c:disk(1, "stall", { ms = 60000 }) -- The node learns that its lease has ended, but cannot claim.
  c:heal()
  c:run_until(function()
    c:run_for(250)
    return net:metric(1, "running", A) == 0
  end, 5000, "the end of the lease")
  local period = net:find(A, 1)
  local renewals = 0
  for _ = 1, 30 do
    local until_ms = period.until_ms
    c:run_for(100)
    if period.until_ms ~= until_ms then
      renewals = renewals + 1
    end
  end
  t.le(renewals, 3)
  expect_uninterrupted(net)
end)
