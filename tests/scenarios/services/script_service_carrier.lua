-- Tests what bundled:service does when interfaces lose their carrier.
local Hosts = require "lib.systemd_hosts"
local t = require "moonkeeper.test"

t.requires "sim"

local ADDRESS, OTHER_ADDRESS, UNIT = "10.0.0.100", "10.1.0.100", "db.service"
local PARTS = { ADDRESS, OTHER_ADDRESS, UNIT }
local TTL_MS = 18700 -- the default for addresses and units
local TOLERANCE_MS = 10000
local ALL = { 1, 2, 3 }
local LONG = { timeout_ms = 300000 }

-- Returns hosts on which n1 runs the service.
local function start(changes)
  local entry = {
    name = "db",
    addresses = {
      { address = ADDRESS .. "/24", interface = "eth0" },
      { address = OTHER_ADDRESS .. "/24", interface = "eth1" },
    },
    units = { UNIT },
    prefer = { "n1", "n2" },
  }
  for name, value in pairs(changes or {}) do
    entry[name] = value
  end
  local app = { name = "service", script = "bundled:service" }
  local hosts = Hosts.new { scripts = { app }, config = { services = { entry } } }
  local c, net = hosts.c, hosts.net
  c:start()
  hosts:wait_running(1, PARTS, 20000)
  c:run_for(math.random(4000, 5000))
  hosts.log = {}
  return hosts, c, net
end

local function set_carriers(net, nodes, is_up)
  for _, node in ipairs(nodes) do
    net.link_down[node] = not is_up and "eth0"
  end
end

-- Takes the carrier from an interface that also connects the nodes.
local function unplug(hosts, nodes)
  set_carriers(hosts.net, nodes, false)
  for _, node in ipairs(nodes) do
    hosts.c:isolate(node)
  end
end

local function plug_in(hosts)
  set_carriers(hosts.net, ALL, true)
  hosts.c:heal()
end

local function expect_undisturbed(hosts)
  hosts.c:run_for(TTL_MS)
  hosts:wait_running(1, PARTS, 0)
  t.eq(hosts.log, {})
  t.eq(hosts.net:problems(1), "")
end

local SETTINGS = {
  { "the default checks", {} },
  { "fall = 1", { fall = 1 } },
  { "frequent checks", { interval_ms = 200 } },
}

for _, settings in ipairs(SETTINGS) do
  for _, nodes in ipairs { { 1 }, ALL } do
    local name = "a service with %s survives a lost carrier on %d of its hosts [slow]"
    t.it(name:format(settings[1], #nodes), function()
      local hosts <close>, c = start(settings[2])
      for _, outage_ms in ipairs { 3000, TOLERANCE_MS } do
        unplug(hosts, nodes)
        c:run_for(outage_ms)
        plug_in(hosts)
        expect_undisturbed(hosts)
      end
    end, LONG)
  end

  local name = "a connected holder with %s stays until a standby has a carrier [slow]"
  t.it(name:format(settings[1]), function()
    local hosts <close>, c, net = start(settings[2])
    set_carriers(net, ALL, false)
    c:run_for(TTL_MS)
    t.eq(hosts.log, {})
    t.match(net:problems(1), "the service db is unreachable.*the link of eth0 is down")
    set_carriers(net, { 3 }, true)
    hosts:wait_running(3, PARTS, 4000)
  end, LONG)
end

t.it("a connected holder gives way at its first failed check if fall is 1", function()
  local hosts <close>, _, net = start { fall = 1, interval_ms = 3000 }
  set_carriers(net, { 1 }, false)
  hosts:wait_running(2, PARTS, 4000)
end)

t.it("a host that may not run the service is no standby [slow]", function()
  local hosts <close>, c, net = start { nodes = { "n1", "n2" } }
  set_carriers(net, { 1, 2 }, false)
  c:run_for(5000)
  t.eq(hosts.log, {})
end)

t.it("a node without the app is no standby [slow]", function()
  local hosts <close>, c, net = start()
  t.ok(c:reload(3, { scripts = { "tests/scenarios/scripts/traced.lua" }, config = { code = "" } }))
  set_carriers(net, { 1, 2 }, false)
  c:run_for(5000)
  t.eq(hosts.log, {})
end)

t.it("a service stays while its only link flaps faster than the checks [slow]", function()
  local hosts <close>, c = start { interval_ms = 200 }
  for _ = 1, 40 do
    unplug(hosts, { 1 })
    c:run_for(math.random(200, 1500))
    plug_in(hosts)
    c:run_for(math.random(200, 700))
  end
  t.eq(hosts.log, {})
end, { seeds = 10, timeout_ms = 300000 })

t.it("a holder that cannot renew its lease stays although a standby answers [slow]", function()
  local hosts <close>, c = start()
  c:disk(2, "stall", { ms = 5000 })
  c:disk(3, "stall", { ms = 5000 })
  set_carriers(hosts.net, { 1 }, false)
  c:run_for(4000)
  set_carriers(hosts.net, { 1 }, true)
  expect_undisturbed(hosts)
end, LONG)

t.it("a service moves with its lease if the carrier is lost for good [slow]", function()
  local hosts <close> = start()
  unplug(hosts, { 1 })
  hosts:wait_running(2, PARTS, TTL_MS + 4000)
end, LONG)

t.it("a missing interface stops the service although no host has a carrier [slow]", function()
  local _ <close>, c, net = start()
  set_carriers(net, ALL, false)
  c:program("ip", function(node, argv)
    if table.concat(argv, " "):find "link show dev eth1" then
      return { code = 1, stderr = 'Device "eth1" does not exist.' }
    end
    return net:run_ip(node.id, argv)
  end)
  c:run_for(2500)
  t.eq(net:find(UNIT), nil)
end)

t.it("the holder restores and announces its address when the carrier returns [slow]", function()
  local hosts <close>, c, net = start()
  c:run_for(30000) -- The next regular announcement is far away.
  unplug(hosts, { 1 })
  c:run_for(3000)
  net:find(ADDRESS).until_ms = c:now_ms() -- as a network manager may do
  set_carriers(net, { 1 }, true) -- The lease is not renewed yet.
  net:wait_announced(ADDRESS, 1, 2100)
end, LONG)

-- With the longer interval, an announcement fails before a check has noticed the loss.
for _, interval_ms in ipairs { 1000, 10000 } do
  local name = "a failed announcement is an error only with a carrier [slow]: interval_ms = "
  t.it(name .. interval_ms, function()
    local hosts <close>, c, net = start { interval_ms = interval_ms }
    local function is_reported()
      return net:problems(1):find "cannot announce"
    end
    function net.run_announce()
      return { code = 1 }
    end
    unplug(hosts, { 1 })
    for _ = 1, 80 do
      c:run_for(100)
      t.ok(not is_reported())
    end
    plug_in(hosts)
    c:run_until(is_reported, 2 * interval_ms + 5000, "the error is reported")
  end, LONG)
end
