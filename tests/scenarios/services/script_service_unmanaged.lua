-- Tests the maintenance mode of bundled:service.
local Hosts = require "lib.systemd_hosts"
local t = require "moonkeeper.test"

t.requires "sim"

local ADDRESS, UNIT = "10.0.0.100", "nginx.service"
local PARTS, UNMANAGED = { ADDRESS, UNIT }, { state = "unmanaged" }

local function deploy(c, settings, app, trial_ms)
  local entry = {
    name = "web",
    addresses = { { address = ADDRESS .. "/24", interface = "eth0" } },
    units = { UNIT },
    prefer = { "n1", "n2" },
  }
  for name, value in pairs(settings) do
    entry[name] = value or nil
  end
  return c:deploy(
    app or "service",
    "bundled:service",
    { config = { services = { entry } }, trial_ms = trial_ms }
  )
end

local function order(hosts, record)
  t.ok(hosts:order("web", record))
  hosts.c:run_for(4000)
end

local function expect_undisturbed(net, parts)
  for _, part in ipairs(parts or PARTS) do
    t.eq(net:count_periods(part), 1)
    t.ok(net:find(part, 1))
  end
end

-- Each test begins with the service unmanaged on n1.
local function it(name, fn, settings)
  t.it(name, function()
    local hosts <close> = Hosts.new {}
    hosts.c:start()
    t.ok(deploy(hosts.c, settings or {}))
    hosts:wait_running(1, { ADDRESS }, 6000)
    t.ok(hosts.c:transfer(3))
    order(hosts, UNMANAGED)
    fn(hosts, hosts.c, hosts.net)
  end, { timeout_ms = 300000 })
end

for _, fault in ipairs { "crash", "stop", "isolate" } do
  it("a service outlasts its node, which then adopts it [slow]: " .. fault, function(hosts, c, net)
    c[fault](c, 1)
    c:run_for(15000)
    t.match(net:problems(2), "the service web is unmanaged on n1")
    t.ok(not net:problems(2):find "singleton")
    order(hosts, {})
    c:run_for(10000)
    if fault == "isolate" then
      c:heal()
    else
      c:restart(1)
    end
    c:run_for(15000)
    expect_undisturbed(net)
    t.ok(not (net:problems(1) .. net:problems(2)):find "web")
    c:pause(1)
    hosts:wait_running(2, PARTS, 22000)
  end)
end

for name, units in pairs { ["a service"] = { UNIT }, ["a group of addresses"] = false } do
  it(
    name .. " outlasts a cluster shutdown and a start without a quorum [slow]",
    function(hosts, c, net)
      t.ok(c:node(1):eval 'return mk.fs.remove "service-web.unmanaged"') -- Its copy must suffice.
      local began_ms = c:now_ms()
      for id = 3, 1, -1 do
        c:stop(id)
      end
      t.le(c:now_ms() - began_ms, 15000)
      c:restart(1)
      c:run_for(15000)
      c:restart(2)
      c:run_for(10000)
      order(hosts, {})
      expect_undisturbed(net, units and PARTS or { ADDRESS })
      t.lt(net:find(ADDRESS).until_ms, math.huge)
    end,
    { units = units }
  )
end

it("a stopped unit stays stopped until the service is managed [slow]", function(hosts, c, net)
  hosts:stop_unit(1, UNIT, 0)
  c:run_for(5000)
  t.ok(c:reload(1, { force = true }))
  t.ok(deploy(c, { fall = 3 }))
  c:run_for(5000)
  t.eq(net:find(UNIT), nil)
  t.eq(
    t.ok(c:node(1):metrics())['moonkeeper_script_singleton_running{app="service",name="service/web"}'],
    1
  )
  order(hosts, {})
  hosts:wait_running(1, PARTS, 1)
end)

it("a service moves if its host turns out to be broken [slow]", function(hosts)
  hosts.is_broken[1] = true
  order(hosts, {})
  hosts:wait_running(2, PARTS, 1000)
end)

it("a host that cannot hold the service confirms by stopping it [slow]", function(hosts, c, net)
  net.link_down[1], hosts.stop_ms[UNIT] = true, 8000
  c:run_for(20000)
  t.match(net:problems(1), "^the service web is unmanaged on n1[^\n]*$")
  expect_undisturbed(net)
  order(hosts, {})
  hosts:wait_running(2, PARTS, 25000)
end)

it(
  "a host that waits for the lease of its previous process keeps the service [slow]",
  function(hosts, c, net)
    c:crash(1, { host = true }) -- The model keeps the parts, as after a kill of the guardian.
    c:restart(1)
    order(hosts, {})
    c:run_for(35000)
    expect_undisturbed(net)
    t.lt(net:find(UNIT).until_ms, math.huge)
  end,
  { ttl_ms = 30000 }
)

it("each order to manage gives the host the full time to recover [slow]", function(hosts, c, net)
  net.link_down[1] = true
  c:run_for(20000)
  order(hosts, {})
  order(hosts, UNMANAGED)
  c:run_for(10000)
  order(hosts, {})
  expect_undisturbed(net)
  hosts:wait_running(2, PARTS, 25000)
end)

it("a host that fails to adopt the service gives it up [slow]", function(hosts, c)
  c:program("systemd-run", { node = 1, code = 1, run_ms = 1 })
  order(hosts, {})
  hosts:wait_running(2, PARTS, 30000)
end)

it(
  "a partitioned host does not act on an order that may be obsolete [slow]",
  function(hosts, c, net)
    net.link_down[1] = true
    c:run_for(4000)
    order(hosts, {})
    c:isolate(1)
    order(hosts, UNMANAGED)
    c:run_for(15000)
    expect_undisturbed(net)
  end
)

it(
  "force needs no confirmation, and the host stops its parts when it returns [slow]",
  function(hosts, c, net)
    c:crash(1)
    order(hosts, { is_forced = true })
    t.ok(net:find(UNIT, 2))
    order(hosts, UNMANAGED)
    c:restart(1)
    c:run_for(3000)
    t.ok(not net:find(UNIT, 1) and not net:find(ADDRESS, 1))
  end
)

it("force does not bypass a host that is confirming [slow]", function(hosts, _, net)
  hosts.notify_ms = 900
  order(hosts, { is_forced = true })
  expect_undisturbed(net)
  t.eq(net:problems(1), "")
end)

local function get_order(c)
  return t.ok(c:node(3):eval 'return (mk.kv.get "mk.control/service/web")')
end

for step, fail in pairs {
  forever = function(hosts)
    hosts.net.failing[1] = "forever"
  end,
  ["cannot write"] = function(_, c)
    c:inject { fault = "file_error", subject = "unmanaged" }
  end,
  ["timed out"] = function(hosts, c)
    c:program("touch", function(node, argv)
      hosts:set_marker(node.id, argv[2], true)
      return { run_ms = math.huge }
    end)
  end,
} do
  it(
    "a service stays up and managed if it cannot be detached [slow]: " .. step,
    function(hosts, c, net)
      order(hosts, {})
      fail(hosts, c)
      order(hosts, UNMANAGED)
      c:run_for(10000)
      expect_undisturbed(net)
      t.match(get_order(c).refusal, step)
      c:pause(1)
      hosts:wait_running(2, PARTS, 22000)
    end
  )
end

it("a successor does not inherit the order [slow]", function(hosts, c)
  order(hosts, {})
  local token = c:node(3)
    :eval 'return select(3, mk.kv.get "lock/singleton/service/web/holder").version'
  c:pause(1)
  order(hosts, { state = "unmanaged", token = token })
  hosts:wait_running(2, PARTS, 22000)
  t.eq(get_order(c).refusal, "it has been restarted on n2")
end)

it("no drain, deployment or other app takes the parts [slow]", function(hosts, c, net)
  t.ok(not c:drain(1, 4000))
  c:stop(1)
  c:restart(1)
  t.ok(not c:drain(1, 15000), "a draining node does not take the singleton again")
  t.match(tostring(select(2, deploy(c, { name = "www" }))), "it is unmanaged")
  t.match(tostring(select(2, deploy(c, { addresses = false }))), "it is unmanaged")
  t.ok(c:propose("mk.apps", "remove", { name = "service" }))
  c:run_for(3000)
  t.ok(hosts.guards[2][UNIT])
  t.ok(deploy(c, { name = "www" }, "other", 0))
  c:run_for(10000)
  expect_undisturbed(net)
  t.ok(not net:problems(1):find "is running on this node")
end)

it(
  "bundled:vip does not remove an unmanaged address, even without a quorum [slow]",
  function(_, c, net)
    local addresses = { { address = ADDRESS .. "/24", interface = "eth0" } }
    t.ok(c:deploy("vip", "bundled:vip", { config = { addresses = addresses }, trial_ms = 0 }))
    c:run_for(3000)
    t.ok(c:node(1):eval 'return mk.fs.write("service-web.unmanaged", "damaged")')
    for id = 1, 3 do
      c:crash(id)
    end
    c:restart(1)
    c:run_for(15000)
    expect_undisturbed(net)
  end
)

it(
  "an app that starts with other parts leaves the maintenance in effect [slow]",
  function(hosts, c, net)
    t.ok(c:propose("mk.apps", "remove", { name = "service" }))
    c:run_for(3000)
    t.ok(deploy(c, { units = { "other.service" } }))
    order(hosts, {})
    c:crash(2)
    c:restart(2)
    c:run_for(10000)
    t.match(net:problems(1), "parts of the service web have changed")
    t.ok(hosts.guards[2][UNIT])
    t.ok(deploy(c, {}))
    c:run_for(5000)
    expect_undisturbed(net)
    t.lt(net:find(UNIT).until_ms, math.huge)
  end
)

it("no record that an operator may write replaces the pin", function(hosts, c, net)
  t.ok(hosts:order("web/pin", { node = "n2", locks = { 1 } }))
  c:run_for(5000)
  expect_undisturbed(net)
end)

it("a malformed control record fails no app [slow]", function(hosts, c, net)
  order(hosts, {})
  local fields = {
    "state",
    "action",
    "user",
    "node",
    "app",
    "parts",
    "refusal",
    "reset",
    "at_ms",
    "token",
    "labels",
    "units",
    "is_pending",
    "is_complete",
  }
  for _, value in ipairs { 0 / 0, 7, true, { { 1 } }, { [2] = "a", b = 1 } } do
    for _, name in ipairs {
      "service/web",
      "service/web/restart",
      "service-pin/old",
      "singleton/service/web",
      "singleton/service/web/reset",
      "node/n1/labels",
      "node/n1/witness",
      "node/n1/drain",
    } do
      local record = { locks = {} }
      for _, field in ipairs(fields) do
        record[field] = value
      end
      if name == "service-pin/old" then
        record.app = "service"
      end
      t.ok(c:propose("kv", "set", { key = "mk.control/" .. name, value = record }))
    end
    c:run_for(11000) -- The guards of the units are updated in this time.
  end
  t.ok(net:find(UNIT, 1))
  expect_undisturbed(net)
end)
