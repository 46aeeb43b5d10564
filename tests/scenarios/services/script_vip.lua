-- Tests bundled:vip with the default timeouts.
local t = require "moonkeeper.test"
local Network = require "lib.vip_network"

t.requires "sim" -- for c:program()

local OPTIONS = { seeds = 3, timeout_ms = 300000 }
local A, B = "10.0.0.100", "2001:db8::100"
local LATE_MS = 1100 -- Maximum delay before the kernel removes an expired address.

local function entry(address, settings)
  settings = settings or {}
  settings.address, settings.interface = address .. (address:find ":" and "/64" or "/24"), "eth0"
  return settings
end

-- Returns a network in which n1 holds A, and n2 is the next preferred node.
local function start(settings, other, app)
  settings = settings or {}
  settings.prefer = { "n1", "n2" }
  local net = Network.new({ entry(A, settings), other }, app)
  net.c:http_server("http://service/", function(node)
    return { status = net.sick == node.id and 503 or 200 }
  end)
  net.c:program("probe", function(node)
    return { code = net.sick == node.id and 3 or 0, stderr = "sick" }
  end)
  net.c:start()
  net:wait_holder(A, 1, 5000)
  net.c:run_for(1000)
  return net, net.c
end

t.describe("vip", function()
  for _, fault in ipairs { "crash", "stop" } do
    t.it(
      ("moves within 200 ms after a %s, and returns to the preferred node [slow]"):format(fault),
      function()
        local net <close>, c = start()
        t.ok(c:transfer(1))
        c[fault](c, 1)
        net:wait_holder(A, 2, 200)
        c:restart(1)
        net:wait_holder(A, 1, 5000)
        c:run_for(1500)
        t.eq({
          net:metric(1, "running", A),
          net:metric(2, "running", A),
          net:metric(2, "starts_total", A),
        }, { 1, 0, 1 })
      end,
      OPTIONS
    )
  end

  for _, fault in ipairs { "pause", "isolate" } do
    t.it(
      "is expired by the kernel before the lease ends if its removal fails: " .. fault,
      function()
        local net <close>, c = start()
        net.failing[1], net.late_ms = "flush", LATE_MS
        t.ok(c:transfer(2))
        c:run_for(math.random(1000, 1500))
        local held = t.ok(net:find(A, 1))
        -- The rest of the TTL is a margin for clock drift.
        local guaranteed_ms = c:now_ms() + 5000 * 9 // 11
        c[fault](c, 1)
        net:wait_holder(A, 2, 6000)
        t.le(held.until_ms, guaranteed_ms)
      end,
      OPTIONS
    )
  end

  t.it(
    "stays on its node during elections, a disk stall and a 2 s loss of quorum [slow]",
    function()
      local net <close>, c = start()
      t.ok(c:transfer(2))
      c:crash(2, { host = true })
      c:run_for(4000)
      c:restart(2)
      c:run_for(1000)
      t.ok(c:transfer(3))
      c:disk(1, "stall", { ms = 6000 })
      c:run_for(7000)
      c:disk(1, "ok")
      c:pause(1)
      c:run_for(1000)
      c:resume(1)
      c:run_for(1000)
      c:isolate(1)
      c:run_for(2000)
      c:heal()
      c:run_for(3000)
      t.eq(net:count_periods(A), 1)
      t.ok(net:find(A, 1))
    end,
    OPTIONS
  )

  t.it("is withdrawn when the quorum is lost [slow]", function()
    local net <close>, c = start()
    c:partition({ 1 }, { 2 }, { 3 })
    c:run_for(8000)
    t.eq(net:find(A), nil)
    t.eq(net:metric(1, "running", A), 0)
    c:heal()
    net:wait_holder(A, 1, 10000)
  end, OPTIONS)

  for cause, check in pairs {
    ["the HTTP check returned status 503"] = { http = "http://service/health" },
    ["`probe` failed with exit status 3; for its output, run moonkeeper apps logs vip"] = {
      argv = { "probe" },
    },
  } do
    t.it("moves when " .. cause, function()
      local net <close>, c = start { check = check }
      net.sick = 1
      net:wait_holder(A, 2, 2200)
      net.link_down[2] = true
      net:wait_holder(A, 3, 2200)
      c:run_for(5000)
      t.eq(net:problems(1), ("this node cannot hold %s: %s"):format(A, cause))
      t.match(net:problems(2), "the link of eth0 is down")
      t.eq({ net:metric(1, "healthy", A), net:metric(3, "healthy", A) }, { 0, 1 })
      net.link_down[3] = true
      c:run_for(8000)
      t.match(net:problems(3), "vip/10.0.0.100 is not running on any node")
      net.sick = nil
      net:wait_holder(A, 1, 2200)
      c:run_for(1500)
      t.eq(net:problems(1), "")
    end, OPTIONS)
  end

  t.it(
    "starts after one check, but returns to the preferred node only after `rise` checks [slow]",
    function()
      local net <close>, c = start { rise = 8 }
      c:crash(1)
      net:wait_holder(A, 2, 200)
      c:restart(1)
      c:run_for(6500)
      t.ok(net:find(A, 2))
      net:wait_holder(A, 1, 2000)
    end
  )

  t.it(
    "waits for `rise` checks on a node that has failed one, even if there is no holder",
    function()
      local net <close> = Network.new { entry(A, { rise = 4 }) }
      net.link_down = { false, true, true }
      net.c:start()
      net:wait_holder(A, 1, 2000)
      net.c:run_for(1000)
      net.c:stop(1)
      net.link_down[2] = false
      net.c:run_for(2900)
      t.eq(net:find(A), nil)
      net:wait_holder(A, 2, 1500)
    end
  )

  t.it("removes a stale address even if there is no quorum", function()
    local net <close> = Network.new { entry(B) }
    net:assign(3, B, math.huge)
    t.ok(net.c:start(3))
    net.c:run_until(function()
      return not net:find(B)
    end, 1000, "the removal")
  end)

  t.it("reports missing privileges and unknown preferred nodes [slow]", function()
    local net <close> = Network.new { entry(A, { prefer = { "n1", "n2", "m3" } }) }
    local c = net.c
    net.failing[1] = "link set"
    c:program("sh", { code = 1, stderr = "no raw socket", run_ms = 1 })
    c:start()
    c:run_for(6000)
    t.ok(net:find(A, 2))
    t.eq(net:count_periods(A), 1)
    t.match(net:problems(1), "cannot hold 10.0.0.100: .*Operation not permitted")
    t.match(net:problems(2), "cannot announce 10.0.0.100: .*no raw socket")
    t.match(net:problems(3), "prefers m3, which is not a member")
  end)

  t.it("changes one address without interrupting another [slow]", function()
    local net <close>, c = start(nil, entry(B, { prefer = { "n2" } }))
    local function reconfigure(other)
      local config = { addresses = { entry(A, { prefer = { "n1", "n2" } }), other } }
      for id = 1, 3 do
        t.eq(
          t.ok(c:reload(id, { scripts = { "bundled:vip" }, config = config }))[1].outcome,
          "reconfigured"
        )
      end
    end
    net:wait_holder(B, 2, 1000)
    reconfigure(entry("2001:DB8:0::0100", { prefer = { "n3" } }))
    net:wait_holder(B, 3, 3000)
    reconfigure(nil)
    t.eq(net:find(B), nil)
    c:run_for(3000)
    t.eq(net:metric(3, "held", B), nil)
    t.eq(net:count_periods(A), 1)
    t.ok(net:find(A, 1))
  end, OPTIONS)

  t.it("rejects invalid settings and keeps running [slow]", function()
    local net <close>, c = start()
    local function expect_error(pattern, ...)
      local config = { addresses = { ... } }
      t.match(
        t.ok(c:reload(1, { scripts = { "bundled:vip" }, config = config }))[1].error or "",
        pattern
      )
    end
    for pattern, addresses in pairs {
      ["is not an IP address"] = {
        "10.0.0/24",
        "10.0.0.256/24",
        "10.0.0.010/24",
        "host/24",
        "1::2::3/64",
        "1:2:3:4:5:6:7/64",
        "2001:::1/64",
        "12345::1/64",
        "1:2:3:4::5:6:7:8/64",
        "fe80::1%eth0/64",
      },
      ["needs a prefix length"] = {
        "10.0.0.1",
        "10.0.0.1/0",
        "10.0.0.1/33",
        "fd00::1/129",
        "fd00::1/",
      },
      ["or reserved address"] = {
        "0.0.0.0/8",
        "127.0.0.1/8",
        "224.0.0.1/24",
        "::1/128",
        "ff02::1/8",
      },
    } do
      for _, address in ipairs(addresses) do
        expect_error(
          "addresses%[1%].address: .*" .. pattern,
          { address = address, interface = "eth0" }
        )
      end
    end
    expect_error(
      "1 and 2 both have the address fd00:0:0:1::",
      entry "fd00:0:0:1::",
      entry "FD00::1:0:0:0:0"
    )
    expect_error("interface is missing", { address = "10.0.0.1/24" })
    expect_error("exactly one of http and argv", entry(A, { check = {} }))
    expect_error("exactly one of", entry(A, { check = { http = "http://a/", argv = { "b" } } }))
    expect_error("must be a URL", entry(A, { check = { http = "localhost:80" } }))
    expect_error("ttl_ms must be at least 4000", entry(A, { ttl_ms = 3000 }))
    t.eq(net:count_periods(A), 1)
    t.ok(net:find(A, 1))
  end)
end)

t.it("an address stays assigned during the long computations of another app [slow]", function()
  local net <close>, c = start { check = { argv = { "probe" } } }
  local hog = { script = "tests/scenarios/scripts/hog.lua", config = {} }
  t.ok(c:reload(1, { scripts = { "bundled:vip", hog } }))
  c:run_for(20000)
  t.ok(net:find(A, 1))
  t.eq(net:count_periods(A), 1)
end, OPTIONS)

t.it("an address stays assigned during the long computations of its own app [slow]", function()
  local app = { script = "tests/scenarios/scripts/vip_with_hog.lua", lua_path = "scripts/?.lua" }
  local net <close>, c = start({ check = { argv = { "probe" } } }, nil, app)
  c:run_for(30000)
  t.ok(net:find(A, 1))
  t.eq(net:count_periods(A), 1)
end, OPTIONS)

t.it("a command that succeeds while the node is paused has not timed out [slow]", function()
  local _ <close>, c = start()
  c:inject({
    fault = "pause",
    subject = "address replace",
    point = "effect",
    delay_ms = 0.5,
    for_ms = 2200,
  }):wait()
  c:run_for(100)
  t.eq(c:events { name = "error" }, {})
end)
