-- Tests bundled:service with the default timeouts. script_vip.lua covers the handling of addresses.
local Hosts = require "lib.systemd_hosts"
local t = require "moonkeeper.test"

t.requires "sim"

local ADDRESS, MOUNT, UNIT = "10.0.0.100", "srv.mount", "nginx.service"
local PARTS = { ADDRESS, MOUNT, UNIT }
local TTL_MS = 18700 -- the default for an address and units
local LONG = { timeout_ms = 300000 }

local function web(settings)
  local entry = {
    name = "web",
    addresses = { { address = ADDRESS .. "/24", interface = "eth0" } },
    units = { MOUNT, UNIT },
    prefer = { "n1", "n2" },
  }
  for name, value in pairs(settings or {}) do
    entry[name] = value
  end
  return entry
end

local function new(...)
  local hosts = Hosts.new { scripts = { "bundled:service" }, config = { services = { ... } } }
  hosts.c:http_server("http://service/", function(node)
    local is_up = hosts.net:find(UNIT, node.id) and hosts.sick ~= node.id
    return { status = is_up and 200 or 503 }
  end)
  return hosts, hosts.c, hosts.net
end

-- Returns hosts on which n1 runs the service and n3 is the leader.
local function start(settings)
  local hosts, c, net = new(web(settings))
  c:start()
  hosts:wait_running(1, PARTS, 6000)
  t.ok(c:transfer(3))
  c:run_for(math.random(1000, 1500))
  return hosts, c, net
end

local function reconfigure(c, id, ...)
  return t.ok(c:reload(id, { scripts = { "bundled:service" }, config = { services = { ... } } }))[1]
end

local function expect_undisturbed(net)
  for _, part in ipairs(PARTS) do
    t.eq(net:count_periods(part), 1)
    t.ok(net:find(part, 1))
  end
end

for _, fault in ipairs { "crash", "stop", "drain" } do
  t.it(("a service moves in order within 300 ms after a %s [slow]"):format(fault), function()
    local hosts <close>, c, net = start()
    local address, mount = net:find(ADDRESS), net:find(MOUNT)
    local started_ms = c:now_ms()
    c[fault](c, 1)
    hosts:wait_running(2, PARTS, 1000)
    t.eq(hosts.log, {
      "n1 starts srv.mount",
      "n1 starts nginx.service",
      "n1 stops nginx.service",
      "n1 stops srv.mount",
      "n2 starts srv.mount",
      "n2 starts nginx.service",
    })
    t.ok(address.from_ms <= mount.from_ms and mount.until_ms <= address.until_ms)
    t.le(net:find(UNIT).from_ms - (fault == "drain" and address.until_ms or started_ms), 300)
    t.eq(hosts:find_lease(1, "moonkeeper-lease-web.service"), nil)
  end)
end

for _, fault in ipairs { "crash", "pause", "isolate" } do
  t.it("a unit that is slow to stop is killed before the lease ends [slow]: " .. fault, function()
    local hosts <close>, c, net = start()
    hosts.stop_ms[UNIT] = 60000
    local unit, guaranteed_ms = net:find(UNIT), c:now_ms() + TTL_MS * 9 // 11
    c[fault](c, 1)
    hosts:wait_running(2, PARTS, TTL_MS + 1000)
    t.le(unit.until_ms, guaranteed_ms - 900)
  end)
end

t.it("a slow systemd-notify neither prevents the start nor delays the kill [slow]", function()
  local hosts <close>, c, net = new(web())
  hosts.notify_ms, hosts.stop_ms[UNIT] = 900, 60000
  c:start()
  hosts:wait_running(1, PARTS, 6000)
  t.ok(c:transfer(3))
  c:run_for(math.random(5000, 6000))
  expect_undisturbed(net)
  local unit, guaranteed_ms = net:find(UNIT), c:now_ms() + TTL_MS * 9 // 11
  c:pause(1)
  hosts:wait_running(2, PARTS, TTL_MS + 3000)
  t.le(unit.until_ms, guaranteed_ms - 600)
end)

t.it("a service runs elsewhere within 22 s after the leader loses power [slow]", function()
  local hosts <close>, c = start()
  t.ok(c:transfer(1))
  c:crash(1, { host = true })
  hosts:wait_running(2, PARTS, TTL_MS + 2500)
end)

t.it("a planned stop keeps the address and waits for a slow unit [slow]", function()
  local hosts <close>, c, net = start()
  hosts.stop_ms[UNIT] = 15000
  local unit, address, started_ms = net:find(UNIT), net:find(ADDRESS), c:now_ms()
  c:stop(1)
  hosts:wait_running(2, PARTS, 17000)
  t.le(started_ms + 15000, unit.until_ms)
  t.le(unit.until_ms, address.until_ms)
  t.eq(net:count_periods(ADDRESS), 2)
end, LONG)

t.it("the units are killed after stop_ms [slow]", function()
  local hosts <close>, c = start { stop_ms = 1000 }
  hosts.stop_ms[UNIT] = 60000
  c:stop(1, { wait = false })
  hosts:wait_running(2, PARTS, 1500)
end)

t.it("a service that hangs moves within 6 s plus stop_ms [slow]", function()
  local hosts <close>, c = start { check = { http = "http://service/" }, stop_ms = 10000 }
  hosts.stop_ms[UNIT] = 90000
  c:http_server("http://service/", function(node)
    if node.id == 1 then
      c:run_for(90000)
    end
    return { status = 200 }
  end)
  hosts:wait_running(2, PARTS, 16000)
end, LONG)

t.it(
  "a service stays during an election, a 2.5 s loss of quorum and a slow systemd [slow]",
  function()
    local hosts <close>, c, net = start()
    c:crash(3, { host = true })
    c:run_for(4000)
    c:restart(3)
    c:run_for(1000)
    t.ok(c:transfer(3))
    c:isolate(1)
    c:run_for(2500)
    c:heal()
    hosts.show_ms = 8000
    c:run_for(12000)
    expect_undisturbed(net)
  end,
  LONG
)

t.it("a node that cannot observe its units for a long time reports it [slow]", function()
  local hosts <close>, c, net = start {}
  local function is_reported()
    return net:problems(2):find "cannot monitor the units of the service web"
  end
  hosts.show_ms = 60000
  c:run_for(20000)
  t.ok(not is_reported())
  c:run_until(is_reported, 40000, "the problem is reported")
  hosts.show_ms = 5
  c:run_until(function()
    return not is_reported()
  end, 20000, "the problem clears")
  expect_undisturbed(net)
end, { seeds = 1, timeout_ms = LONG.timeout_ms })

for cause, fail in pairs {
  ["nginx.service is failed %(signal%)"] = function(hosts)
    hosts:stop_unit(1, UNIT, 0)
    hosts.properties[1][UNIT] = { ActiveState = "failed", Result = "signal" }
  end,
  ["the HTTP check returned status 503"] = function(hosts)
    hosts.sick = 1
  end,
  ["the link of eth0 is down"] = function(hosts)
    hosts.net.link_down[1] = true
  end,
} do
  t.it("the whole group moves when " .. cause:gsub("%%", ""), function()
    local hosts <close>, c = start { check = { http = "http://service/" } }
    c:run_for(3000)
    t.eq(hosts.net:problems(2), "", "the check does not run on a standby")
    fail(hosts)
    hosts:wait_running(2, PARTS, 2300)
    c:run_until(function()
      return hosts.net:problems(1):find(cause)
    end, 5000, "the problem is reported")
  end)
end

t.it("a broken holder gives up within 17 s even if systemctl hangs [slow]", function()
  local hosts <close>, c = start { check = { http = "http://service/" }, fall = 3 }
  c:program("systemctl", { node = 1, run_ms = math.huge })
  hosts.sick, hosts.stop_ms[UNIT] = 1, 60000
  hosts:wait_running(2, PARTS, 17000)
end)

t.it("a holder asks systemd rarely until a unit has changed [slow]", function()
  local hosts <close>, c = start { check = { http = "http://service/" } }
  local function change()
    t.ok(c:node(1):eval 'return mk.fs.write("/run/systemd/units", "")')
  end
  change()
  local runs = #c:programs "systemctl"
  c:run_for(15000)
  t.le(#c:programs "systemctl" - runs, 5)
  hosts:stop_unit(1, UNIT, 0)
  change()
  hosts:wait_running(2, PARTS, 2300)
end)

t.it(
  "without a check, a holder notices within 5 s that a unit is stuck in its stop [slow]",
  function()
    local hosts <close>, c = start()
    t.ok(c:node(1):eval 'return mk.fs.write("/run/systemd/units", "")')
    c:run_for(1500)
    hosts.properties[1][UNIT] = { ActiveState = "deactivating" }
    hosts:wait_running(2, PARTS, 5000)
  end
)

t.it("a service moves if systemd-notify hangs during its start [slow]", function()
  local hosts <close>, c = new(web())
  c:program("systemd-notify", { node = 1, run_ms = math.huge })
  c:start()
  hosts:wait_running(2, PARTS, TTL_MS + 1000)
end)

t.it("one failed check does not move a service, and a slow start is not a failure", function()
  local hosts <close>, c, net = new(web { check = { http = "http://service/" }, start_ms = 8000 })
  hosts.sick = 1
  c:start()
  hosts:wait_running(1, PARTS, 6000)
  c:run_for(5000)
  local metric = 'moonkeeper_script_singleton_running{app="service",name="service/web"}'
  t.eq(t.ok(c:node(1):metrics())[metric], 0)
  for _ = 1, 3 do
    hosts.sick = nil
    c:run_for(2100)
    hosts.sick = 1
    c:run_for(900)
  end
  t.eq(t.ok(c:node(1):metrics())[metric], 1)
  expect_undisturbed(net)
end)

for cause, fail in pairs {
  ["starting srv.mount failed with exit status 1: Job for"] = function(hosts)
    hosts.is_broken[1] = true
  end,
  ["`systemd-run` timed out"] = function(hosts)
    hosts.c:program("systemd-run", { node = 1 })
  end,
  ["the units did not start within 2000 ms"] = function(hosts)
    hosts.start_ms = 3000
  end,
  ["the HTTP check returned status 503"] = function(hosts)
    hosts.sick = 1
  end,
} do
  t.it("another node starts the service when " .. cause, function()
    local hosts <close>, c, net = new(web { check = { http = "http://service/" }, start_ms = 2000 })
    fail(hosts)
    c:start()
    c:run_until(function()
      return net:problems(1):find(cause, 1, true)
    end, 10000, "the problem is reported")
    hosts:wait_running(2, { ADDRESS, MOUNT }, 500)
  end)
end

local function new_warming(warmup_ms)
  local hosts, c, net = new(web { check = { http = "http://warming/" } })
  local function is_warm(node)
    local period = net:find(UNIT, node)
    return period and c:now_ms() - period.from_ms >= hosts.warmup_ms
  end
  hosts.warmup_ms = warmup_ms
  c:http_server("http://warming/", function(node)
    return { status = is_warm(node.id) and 200 or 503 }
  end)
  c:start()
  c:run_until(function()
    return is_warm(1)
  end, warmup_ms + 40000, "the first start")
  c:run_for(4000)
  return hosts, c, function()
    return is_warm()
  end
end

t.it(
  "a slow service starts and fails over without start_ms, but returns from a drain [slow]",
  function()
    local hosts <close>, c, is_warm = new_warming(40000)
    t.eq(hosts.net:count_periods(UNIT), 4, "every host has had a short attempt")
    -- Adopting warm units is not a fast start.
    for _, record in ipairs { { state = "unmanaged" }, {} } do
      t.ok(hosts:order("web", record))
      c:run_for(4000)
    end
    c:crash(1)
    c:run_for(42000)
    t.ok(is_warm())
    c:run_for(3000)
    t.ok(not c:drain(2, 13000))
    hosts:wait_running(2, PARTS, 1)
  end,
  LONG
)

t.it("the first deployment of a service allows it 30 s to warm up [slow]", function()
  local hosts <close> = Hosts.new {}
  local c, entry = hosts.c, web { check = { http = "http://warming/" } }
  c:http_server("http://warming/", function()
    return { status = c:now_ms() > 25000 and 200 or 503 }
  end)
  c:start()
  t.ok(c:deploy("service", "bundled:service", { config = { services = { entry } } }))
end, LONG)

t.it(
  "a service that has become slow gets one long attempt after every ten short ones [slow]",
  function()
    local hosts <close>, c, is_warm = new_warming(0)
    hosts.warmup_ms = math.huge
    c:run_for(220000)
    hosts.warmup_ms = 60000
    c:run_until(is_warm, 180000, "the start")
    t.eq(hosts.net:count_periods(UNIT), 23)
  end,
  { seeds = 1, timeout_ms = 600000 }
)

t.it("leftovers are stopped at startup without a quorum, except on an excluded node", function()
  local hosts <close>, c, net = new(web { nodes = { "n1", "n2" } })
  hosts:start_unit(3, UNIT)
  t.ok(c:start(3))
  c:run_for(9000)
  t.ok(net:find(UNIT, 3))
  t.ok(not net:problems(3):find "nginx" and not net:problems(3):find "cannot hold")
  c:crash(3)
  hosts:start_unit(2, UNIT)
  t.ok(c:start(2))
  c:run_until(function()
    return not net:find(UNIT, 2)
  end, 1000, "the leftover is stopped")
end)

for _, stop_ms in ipairs { 2000, 120000 } do
  t.it(
    "a first deployment waits until the units have stopped on all hosts; stop_ms = " .. stop_ms,
    function()
      local hosts <close> = Hosts.new {}
      hosts.c:start()
      hosts:start_unit(3, MOUNT)
      hosts:start_unit(3, UNIT)
      hosts.stop_ms[UNIT] = 20000
      local config = { services = { web { stop_ms = stop_ms } } }
      t.ok(hosts.c:deploy("service", "bundled:service", { config = config }))
      hosts:wait_running(1, PARTS, 25000)
    end,
    LONG
  )
end

t.it("a command that hangs does not delay the start once the leftovers have stopped", function()
  local hosts <close>, c = new(web())
  hosts:start_unit(3, UNIT)
  hosts:stop_unit(3, UNIT, 3000)
  c:inject { fault = "host_hang", subject = "Stop the units", point = "before", for_ms = 60000 }
  c:start()
  hosts:wait_running(1, PARTS, 10000)
end)

t.it("the start waits for the leftovers of a node that does not count as online yet", function()
  local hosts <close>, c = new(web())
  hosts:start_unit(3, UNIT)
  hosts.stop_ms[UNIT] = 3000
  c:start()
  hosts:wait_running(1, PARTS, 10000)
end, { seeds = 12 })

t.it("a leftover that cannot be stopped and ignored watchdog timers are reported [slow]", function()
  local hosts <close>, c, net = new(web())
  hosts:start_unit(2, MOUNT)
  hosts.cannot_stop, hosts.ignores_watchdogs = 2, 1
  c:start()
  c:run_for(7000)
  t.match(net:problems(2), "srv.mount is running on this node, which does not hold the service web")
  t.match(net:problems(1), "cannot hold the service web: systemd ignores watchdog timers")
  t.ok(net:find(UNIT, 3))
end)

t.it("a second app with the same parts does not stop them as leftovers [slow]", function()
  local _ <close>, c, net = start()
  local function app(name, script, config)
    return { name = name, script = script, config = config }
  end
  t.ok(c:reload(1, {
    scripts = {
      app("service", "bundled:service", { services = { web() } }),
      app("other", "bundled:service", { services = { web { name = "www" } } }),
      app("vip", "bundled:vip", { addresses = web().addresses }),
    },
  }))
  c:run_for(8000)
  expect_undisturbed(net)
  t.match(
    net:problems(1),
    "cannot hold the service www: srv.mount belongs to another service on this node"
  )
  t.ok(not net:problems(1):find "does not hold")
end)

t.it("the units are killed if their lease unit has ended", function()
  local hosts <close>, c = start { fall = 100 }
  hosts:set_deadline(1, hosts:find_lease(1, "moonkeeper-lease-web.service"), c:now_ms())
  hosts:start_unit(1, UNIT)
  hosts.stop_ms[UNIT] = 60000
  hosts:wait_running(2, { UNIT }, 1300)
end)

t.it(
  "a preferred node on which the check never passes stops taking the service back [slow]",
  function()
    local hosts <close>, c, net = new(web {
      check = { http = "http://service/" },
      prefer = { "n1" },
      start_ms = 61000,
      interval_ms = 5000,
      ttl_ms = 60000,
      fall = 1,
      rise = 1,
    })
    hosts.sick = 1
    c:start()
    c:run_for(20000)
    t.eq(
      net:problems(1),
      "singleton service/web is still starting; the HTTP check returned status 503"
    )
    c:run_for(200000)
    t.ok(not net:find(UNIT, 1))
    t.le(net:count_periods(UNIT), 3)
  end,
  LONG
)

t.it("a deployment whose check never passes is rolled back [slow]", function()
  local hosts <close> = Hosts.new {}
  local c = hosts.c
  c:start()
  local entry = web { check = { http = "http://nowhere/" }, start_ms = 20000 }
  local _, err =
    c:deploy("service", "bundled:service", { config = { services = { entry } }, trial_ms = 4000 })
  t.match(tostring(err), "the HTTP check failed")
end, LONG)

t.it("a drain waits until the service has passed its check on the next node [slow]", function()
  local hosts <close>, c = start { check = { http = "http://service/" } }
  hosts.sick = 2
  local _, err = c:drain(1, 5000)
  t.match(tostring(err), "service/web is not running on another node yet")
  hosts.sick = nil
  t.ok(c:drain(1, 5000))
end)

t.it("a service with labels stays on its node when the app restarts [slow]", function()
  local hosts <close>, c, net = new(web { labels = { "web" }, prefer = {} })
  c:start()
  for id = 1, 3 do
    t.ok(c:set_labels(id, { "web" }))
  end
  local node = c:run_until(function()
    return net:find(UNIT)
  end, 10000, "the start").node
  c:run_for(3000)
  t.ok(c:reload(node, { force = true }))
  hosts:wait_running(node, PARTS, 1000)
end)

t.it("a unit that runs on a standby is reported until that ends [slow]", function()
  local hosts <close>, c, net = start()
  hosts:start_unit(2, UNIT)
  hosts.properties[3][UNIT] =
    { ActiveState = "failed", ControlGroup = "/system.slice/nginx.service" }
  c:run_for(15000)
  t.eq(
    net:problems(2),
    "nginx.service is running on this node, which does not hold the service web"
  )
  t.eq(net:problems(3), net:problems(2))
  hosts.properties = { {}, {}, {} }
  hosts:stop_unit(2, UNIT, 0)
  c:run_for(11500)
  t.eq(net:problems(1) .. net:problems(2) .. net:problems(3), "")
end)

t.it("a node is not eligible without the units or the account root [slow]", function()
  local hosts <close>, c, net = new(web { prefer = { "n1", "n2", "n3" } })
  c:allow_user("root", { node = 1, allowed = false })
  hosts.properties[2][UNIT] = { LoadState = "not-found" }
  c:start()
  hosts:wait_running(3, PARTS, 6000)
  c:run_for(4000)
  t.eq(
    net:problems(1),
    "jobs cannot run on this node: the account root is not allowed on this host"
  )
  t.eq(
    net:problems(2),
    "this node cannot hold the service web: the unit nginx.service does not exist"
  )
  for cause, properties in pairs {
    ["only controls other units; list a.service"] = {
      Type = "oneshot",
      ConsistsOf = "srv.mount a.service",
    },
    ["is an alias; list a.service"] = { Id = "a.service" },
    ["has RefuseManualStop=yes"] = { CanStop = "no" },
    ["has Accept=yes"] = { Accept = "yes" },
  } do
    hosts.properties[2][UNIT] = properties
    c:run_for(3000)
    t.match(net:problems(2), "nginx.service " .. cause)
  end
  c:allow_user("root", { node = 1 })
  hosts:wait_running(1, PARTS, 5000)
end)

t.it("a deployment with a missing unit is rolled back [slow]", function()
  local hosts <close> = Hosts.new {}
  local c = hosts.c
  c:start()
  for id = 1, 3 do
    hosts.properties[id]["ngnix.service"] = { LoadState = "not-found" }
  end
  t.ok(c:deploy("service", "bundled:service", { config = { services = { web() } } }))
  hosts:wait_running(1, PARTS, 10000)
  local deployed, err = c:deploy(
    "service",
    "bundled:service",
    { config = { services = { web { units = { "ngnix.service" } } } } }
  )
  t.eq(deployed, nil)
  t.match(tostring(err), "cannot run the service web: the unit ngnix.service does not exist")
  hosts:wait_running(1, PARTS, 10000)
end, LONG)

t.it("a deployment with a missing interface is rolled back", function()
  local hosts <close> = Hosts.new {}
  hosts.c:program("ip", { run_ms = 1, code = 1, stderr = 'Cannot find device "eth0"' })
  hosts.c:start()
  local _, err = hosts.c:deploy("service", "bundled:service", { config = { services = { web() } } })
  t.match(tostring(err), "cannot run the service web: .*Cannot find device")
end)

t.it("a part that belongs to different groups on two nodes runs on only one [slow]", function()
  local hosts <close>, c, net = start()
  local renamed = web { name = "www", prefer = { "n2" } }
  renamed.addresses = nil
  reconfigure(c, 2, renamed)
  t.ok(c:reload(3, {
    scripts = { "bundled:vip" },
    config = { addresses = { { address = ADDRESS .. "/24", interface = "eth0" } } },
  }))
  c:run_for(8000)
  expect_undisturbed(net)
  t.eq(
    net:problems(2),
    "the service www cannot start, because one of its parts is in use elsewhere"
  )
  c:stop(1)
  hosts:wait_running(2, { MOUNT, UNIT }, 1500)
  hosts:wait_running(3, { ADDRESS }, 1500)
end)

t.it(
  "addresses without units move together, and use root only if the node lacks the permission [slow]",
  function()
    local pair = { "10.9.0.100", "10.8.0.100" }
    local hosts <close>, c, net = new {
      name = "pair",
      prefer = { "n1", "n2" },
      addresses = {
        { address = pair[1] .. "/32", interface = "eth0" },
        { address = pair[2] .. "/32", interface = "eth1" },
      },
    }
    c:program("ip", function(node, argv)
      local runs = c:programs "ip"
      if node.id == 2 and runs[#runs].user ~= "root" and argv[2] ~= "-oneline" then
        return { code = 2 }
      end
      return net:run_ip(node.id, argv)
    end)
    c:allow_user("root", { node = 1, allowed = false })
    c:start()
    hosts:wait_running(1, pair, 6000)
    net.link_down[1] = "eth1"
    hosts:wait_running(2, pair, 2300)
    t.eq(c:programs "systemctl", {})
  end
)

t.it(
  "units are guarded on the permitted hosts until their service or app is removed [slow]",
  function()
    local hosts <close> = Hosts.new {}
    local c, db = hosts.c, { name = "db", units = { "db.service" }, nodes = { "n1", "n2" } }
    local only_db = { ["db.service"] = true }
    c:start()
    t.ok(c:deploy("service", "bundled:service", { config = { services = { web(), db } } }))
    t.eq(hosts.guards[3], { [MOUNT] = true, [UNIT] = true })
    c:stop(2)
    t.ok(c:deploy("service", "bundled:service", { config = { services = { db } } }))
    t.ok(hosts.guards[2][UNIT])
    c:restart(2)
    c:run_for(5000)
    t.eq(hosts.guards, { only_db, only_db, {} })
    t.ok(c:node(1):propose("mk.apps", "remove", { name = "service" }))
    c:run_for(3000)
    t.eq(hosts.guards, { {}, {}, {} })
  end,
  LONG
)

t.it("a host that cannot guard its units runs them, and warns until it can [slow]", function()
  local hosts <close>, c, net = new(web())
  hosts.read_only = 1
  c:start()
  hosts:wait_running(1, PARTS, 6000)
  c:run_for(2000)
  t.match(net:problems(1), "cannot prevent starts .* Read%-only file system")
  hosts.read_only = nil
  c:run_until(function()
    return net:problems(1) == ""
  end, 12000, "the warning clears")
end)

t.it("a requested restart has time to finish and warm up in place [slow]", function()
  local hosts <close>, c, net = start { check = { http = "http://service/" }, fall = 1 }
  hosts.sick, hosts.properties[1][UNIT] =
    1, { ActiveState = "deactivating", Job = 7, NRestarts = 2 }
  c:run_for(15000)
  hosts.properties[1][UNIT] = nil
  c:run_for(5000)
  hosts.sick = nil
  c:run_for(8000)
  expect_undisturbed(net)
  t.eq(net:problems(1), "")
end, LONG)

for name, case in pairs {
  ["a restart exceeds its time limit"] = { restarts = 0, within_ms = 9500 },
  ["a unit is slow to restart after a crash"] = { restarts = 1, within_ms = 2300 },
} do
  t.it("a service moves if " .. name, function()
    local hosts <close> = start { stop_ms = 3000, start_ms = 3000 }
    hosts.properties[1][UNIT] = { ActiveState = "activating", Job = 7, NRestarts = case.restarts }
    hosts:wait_running(2, PARTS, case.within_ms)
  end)
end

t.it("a check runs as its user, and a node without that account is not eligible [slow]", function()
  local hosts <close>, c, net = new(web { check = { argv = { "pg_isready" }, user = "postgres" } })
  c:allow_user("postgres", { node = 2 })
  c:program("true", { run_ms = 1 })
  c:program("pg_isready", { run_ms = 1 })
  c:start()
  hosts:wait_running(2, PARTS, 6000)
  c:run_for(4000)
  t.eq(c:programs("pg_isready")[1].user, "postgres")
  t.eq(net:count_periods(UNIT), 1)
  t.match(net:problems(1), "enable %-%-now moonkeeper%-runner@postgres.socket")
end)

for _, case in ipairs {
  { 1, 2, 3, gap_ms = 0 },
  { 3, 2, 1, gap_ms = 20 },
  { 1, 3, 2, gap_ms = 3000 },
  { 2, 3, gap_ms = 3000 },
  { 2, 3, gap_ms = 0 },
} do
  local nodes = ("%s, %d ms apart"):format(table.concat(case, ", "), case.gap_ms)
  t.it("a slow unit is not killed by stopping the nodes " .. nodes .. " [slow]", function()
    local hosts <close>, c, net = start()
    hosts.stop_ms[UNIT] = 20000
    local unit = net:find(UNIT)
    for _, id in ipairs(case) do
      c:stop(id, { wait = false })
      c:run_for(case.gap_ms)
    end
    c:run_for(27000)
    t.eq(unit.until_ms, t.ok(unit.stops_ms))
    t.eq(net:count_periods(UNIT), 1)
    for _, id in ipairs(case) do
      t.ok(not c:node(id):status())
    end
  end, LONG)
end

-- Shuts the nodes down, and starts each one again 2 s after it has exited.
local function restart_together(c, ids, gap_ms)
  local exited_ms = {}
  for _, id in ipairs(ids) do
    c:stop(id, { wait = false })
    c:run_for(gap_ms)
  end
  for _ = 1, 150 do
    for _, id in ipairs(ids) do
      if not c:node(id):is_running() then
        exited_ms[id] = exited_ms[id] or c:now_ms()
        if c:now_ms() - exited_ms[id] >= 2000 then
          c:restart(id)
        end
      end
    end
    c:run_for(100)
  end
  for _, id in ipairs(ids) do
    t.ok(exited_ms[id])
  end
end

for _, case in ipairs { { 2, 3, gap_ms = 0 }, { 3, 2, gap_ms = 0 }, { 3, 2, gap_ms = 300 } } do
  local nodes = ("%s, %d ms apart"):format(table.concat(case, ", "), case.gap_ms)
  t.it("a service survives a restart of the standbys " .. nodes .. " [slow]", function()
    local _ <close>, c, net = start()
    restart_together(c, case, case.gap_ms)
    expect_undisturbed(net)
  end, { seeds = 3, timeout_ms = LONG.timeout_ms })
end

t.it("a shutdown that leaves a quorum does not affect the service [slow]", function()
  local _ <close>, c, net = start()
  c:stop(3)
  c:run_for(3000)
  expect_undisturbed(net)
end)

t.it("a voter that answers late during a shutdown does not affect the service [slow]", function()
  local _ <close>, c, net = start()
  t.ok(c:transfer(1))
  c:inject { fault = "pause", target = 2, for_ms = 1200 }
  c:stop(3)
  c:run_for(3000)
  expect_undisturbed(net)
end)

local function deploy(c, ...)
  return c:deploy("service", "bundled:service", { config = { services = { ... } } })
end

for holder = 1, 3 do
  t.it(
    ("a service on n%d is renamed and removed without a failover [slow]"):format(holder),
    function()
      local hosts <close> = Hosts.new {}
      local c, prefer, db = hosts.c, { "n" .. holder }, { name = "db", units = { "db.service" } }
      hosts.stop_ms[UNIT] = 8000
      c:start()
      t.ok(deploy(c, web { prefer = prefer }, db))
      local expected = hosts.net:count_periods(UNIT) + 1
      t.ok(deploy(c, web { name = "www", prefer = prefer }, db))
      hosts:wait_running(holder, PARTS, 1000)
      t.ok(deploy(c, db))
      t.ok(c:remove_app "service")
      c:run_for(10000)
      for part, starts in pairs { [ADDRESS] = expected, [UNIT] = expected, ["db.service"] = 1 } do
        t.eq({ hosts.net:count_periods(part), hosts.net:list_holders(part) }, { starts, {} }, part)
      end
    end,
    LONG
  )
end

for witness = 2, 3 do
  t.it(
    ("a service survives a restart of its standby and the witness n%d [slow]"):format(witness),
    function()
      local hosts <close> = Hosts.new {}
      local c = hosts.c
      c:start()
      t.ok(deploy(c, web()))
      t.ok(c:deploy("demo", "bundled:demo", { trial_ms = 0 }))
      local key = ("mk.control/node/n%d/witness"):format(witness)
      t.ok(c:propose("kv", "set", { key = key, value = { state = "witness" } }))
      hosts:wait_running(1, PARTS, 6000)
      c:run_for(3000)
      restart_together(c, { 2, 3 }, 0)
      expect_undisturbed(hosts.net)
    end,
    LONG
  )
end

t.it("a witness that ends the quorum waits for a slow unit [slow]", function()
  local hosts <close> = Hosts.new {}
  local c = hosts.c
  c:start()
  t.ok(deploy(c, web()))
  t.ok(
    c:propose("kv", "set", { key = "mk.control/node/n3/witness", value = { state = "witness" } })
  )
  hosts:wait_running(1, PARTS, 6000)
  hosts.stop_ms[UNIT] = 20000
  local unit = hosts.net:find(UNIT)
  c:run_for(3000)
  c:stop(2)
  c:run_for(3000)
  c:stop(3, { wait = false })
  c:run_for(27000)
  t.eq(unit.until_ms, t.ok(unit.stops_ms))
  t.ok(not c:node(3):status())
end, LONG)

for missing = 1, 3 do
  t.it(
    ("a unit that is missing on n%d is noticed before anything stops [slow]"):format(missing),
    function()
      local hosts <close> = Hosts.new {}
      local c = hosts.c
      c:start()
      -- The first holder does not wait for a host to which it has no connection yet.
      c:run_for(1000)
      hosts:start_unit(2, UNIT)
      hosts.properties[missing]["db.service"] = { LoadState = "not-found" }
      t.ok(not deploy(c, web(), { name = "db", units = { "db.service" } }))
      c:run_for(3000)
      t.eq(hosts.log, { "n2 starts nginx.service" })
      t.ok(deploy(c, web()))
      hosts.log = {}
      t.ok(not deploy(c, web { units = { UNIT, "db.service" } }))
      c:run_for(3000)
      t.eq(hosts.log, {})
    end,
    LONG
  )
end

for change, previous in pairs {
  app = false,
  service = { name = "db", units = { "db.service" } },
  unit = web { units = { MOUNT } },
} do
  t.it(
    ("a unit runs on its old host again if a new %s is rejected [slow]"):format(change),
    function()
      local hosts <close> = Hosts.new {}
      local c = hosts.c
      c:start()
      if previous then
        t.ok(deploy(c, previous))
      end
      hosts:start_unit(3, UNIT)
      hosts.stop_ms[UNIT] = 3000
      t.ok(not deploy(c, web { check = { http = "http://nowhere/" }, start_ms = 2000 }))
      c:run_for(10000)
      hosts:wait_running(3, { UNIT }, 1)
      t.eq(hosts.net:count_periods(UNIT), 4, "the version gets two attempts")
      t.ok(deploy(c, web()))
      t.ok(deploy(c, web { units = { MOUNT } }))
      t.ok(not hosts.net:find(UNIT), "a removal restores nothing")
    end,
    LONG
  )
end

for script, config in pairs {
  service = { services = { web() } },
  vip = { addresses = web().addresses },
} do
  t.it(("a static address returns to its host if bundled:%s is rejected"):format(script), function()
    local hosts <close> = Hosts.new {}
    local c, net = hosts.c, hosts.net
    c:start()
    -- The version may not reach every host.
    for id = 1, 3 do
      net:assign(id, ADDRESS, math.huge)
    end
    net.failing = { "valid_lft", "valid_lft", "valid_lft" }
    t.ok(not c:deploy(script, "bundled:" .. script, { config = config }))
    c:run_for(10000)
    for id = 1, 3 do
      t.eq(t.ok(net:find(ADDRESS, id)).until_ms, math.huge)
    end
    t.lt(3, #net.periods, "the address had been removed")
  end, LONG)
end

t.it(
  "the guards outlast a restart of the app, but not its replacement by another script [slow]",
  function()
    local hosts <close> = Hosts.new {}
    local c = hosts.c
    c:start()
    t.ok(deploy(c, web()))
    local updates = {}
    function hosts.run_guard_script(_, _, argv)
      table.insert(updates, argv[5] or "none")
    end
    t.ok(c:reload(2, { force = true }))
    c:run_for(1000)
    t.eq(updates, { UNIT })
    hosts.run_guard_script = nil
    t.ok(c:deploy("service", "bundled:vip", { config = { addresses = web().addresses } }))
    t.eq(hosts.guards, { {}, {}, {} })
  end,
  LONG
)

local function add_witness(c)
  t.ok(
    c:propose("kv", "set", { key = "mk.control/node/n3/witness", value = { state = "witness" } })
  )
  c:run_for(3000)
end

t.it("a host that is excluded or becomes a witness keeps its guards [slow]", function()
  local hosts <close> = Hosts.new {}
  local c, both = hosts.c, { [MOUNT] = true, [UNIT] = true }
  c:start()
  t.ok(deploy(c, web()))
  add_witness(c)
  t.ok(deploy(c, web { nodes = { "n1" }, prefer = {} }))
  t.eq(hosts.guards, { both, both, both })
end, LONG)

t.it("a first deployment does not wait for a witness [slow]", function()
  local hosts <close> = Hosts.new {}
  local c = hosts.c
  c:start()
  add_witness(c)
  hosts:start_unit(2, UNIT)
  local began_ms = c:now_ms()
  t.ok(deploy(c, web()))
  t.le(c:programs("systemd-run")[1].started_ms - began_ms, 5000)
end, LONG)

t.it("a check with an unknown user is rejected before anything stops [slow]", function()
  local hosts <close> = Hosts.new {}
  hosts.c:start()
  t.ok(deploy(hosts.c, web()))
  local _, err = deploy(hosts.c, web { check = { argv = { "pg_isready" }, user = "postgers" } })
  t.match(tostring(err), "runner@postgers")
  t.eq(hosts.net:count_periods(UNIT), 1)
end, LONG)

t.it("a restart does not undo a move away from the preferred node [slow]", function()
  local _ <close>, c, net = start()
  local function token()
    return t.ok(c:node(1):status()).apps[1].singletons[1].token
  end
  t.ok(c:propose("kv", "set", {
    key = "mk.control/singleton/service/web",
    value = { token = token(), node = "n2", user = "ann" },
  }))
  c:run_for(4000)
  t.ok(c:propose("kv", "set", { key = "mk.control/singleton/service/web/order", value = {} }))
  c:run_for(8000)
  t.eq({ net:find(UNIT).node, net:count_periods(UNIT) }, { 2, 3 })
end)

t.it("invalid settings are rejected, and the service keeps running [slow]", function()
  local _ <close>, c, net = start()
  local function expect_error(pattern, ...)
    t.match(reconfigure(c, 1, ...).error or "", pattern)
  end
  expect_error("must have addresses, units or both", { name = "web" })
  for _, unit in ipairs {
    "nginx",
    "web.target",
    "-.mount",
    "a b.service",
    "*.service",
    "getty@.service",
  } do
    expect_error("units%[1%]: must be the full name of a service", web { units = { unit } })
  end
  expect_error("ttl_ms must be at least 6000 with units", web { ttl_ms = 5000 })
  expect_error("moonkeeper's own units", web { units = { "moonkeeper.service" } })
  expect_error("element 1 has the unit nginx.service twice", web { units = { UNIT, UNIT } })
  expect_error(
    "1 and 2 both have the unit nginx.service",
    web(),
    { name = "other", units = { UNIT } }
  )
  expect_error(
    "1 and 2 both have the address",
    web(),
    web { name = "other", units = { "a.service" } }
  )
  expect_undisturbed(net)
end)

t.it("the largest groups fit into the shortest lease, and services are spread [slow]", function()
  local services = {}
  for i = 1, 32 do
    services[i] = { name = "s" .. i, units = { i .. ".service" }, ttl_ms = 6000 }
  end
  services[1].addresses = {}
  for i = 1, 8 do
    services[1].addresses[i] = { address = ("10.0.1.%d/24"):format(i), interface = "eth0" }
  end
  for i = 2, 32 do
    services[1].units[i] = ("a%d.service"):format(i)
  end
  local hosts <close>, c, net = new(table.unpack(services))
  hosts.slow_node = 2 -- It fails its first checks, but still gets its share.
  c:start()
  local loads = { 0, 0, 0 }
  for i = 1, 32 do
    local node = c:run_until(function()
      return net:find(i .. ".service")
    end, 10000, "its start").node
    loads[node] = loads[node] + 1
  end
  t.le(9, math.min(table.unpack(loads)))
  c:run_until(function()
    return net:find "a32.service"
  end, 1000, "the start of the last unit")
end)

t.it("a host that cannot read its files does not hold up the start elsewhere [slow]", function()
  local hosts <close>, c = start()
  c:crash(1, { host = true })
  c:inject {
    fault = "host_error",
    at = "bundled:service/maintenance",
    kind = "file",
    point = "before",
    for_ms = 90000,
  }
  c:restart(1)
  hosts:wait_running(2, PARTS, 20000)
end, LONG)

t.it("a pause does not count toward the warmup of a service [slow]", function()
  local hosts <close>, c, net = new(web { check = { http = "http://service/" }, start_ms = 8000 })
  hosts.sick = 1
  c:start()
  hosts:wait_running(1, PARTS, 6000)
  c:run_for(500)
  c:pause(1)
  c:run_for(10000)
  c:resume(1)
  c:run_for(4000)
  expect_undisturbed(net)
end)

t.it("a service moves only if `ip` hangs for longer than its address lasts [slow]", function()
  local hosts <close>, c, net = start()
  local hangs_until_ms = c:now_ms() + 10000
  c:program("ip", function(node, argv)
    if node.id == 1 and c:now_ms() < hangs_until_ms and table.concat(argv):find "replace" then
      return { run_ms = math.huge }
    end
    return net:run_ip(node.id, argv)
  end)
  c:run_for(15000)
  expect_undisturbed(net)
  hangs_until_ms = math.huge
  hosts:wait_running(2, PARTS, TTL_MS)
end)

t.it("a long check interval does not delay a drain [slow]", function()
  local hosts <close>, c =
    start { check = { http = "http://service/" }, interval_ms = 30000, fall = 1, rise = 1 }
  hosts.sick = 2
  t.ok(not c:drain(1, 13000))
  hosts.sick = nil
  t.ok(c:drain(1, 5000))
  t.eq(hosts.net:count_periods(UNIT), 2, "an extra attempt after the warmup is not a failure")
end, LONG)

local function request_move(c)
  local token = t.ok(c:node(1):status()).apps[1].singletons[1].token
  t.ok(
    c:propose("kv", "set", { key = "mk.control/singleton/service/web", value = { token = token } })
  )
end

local function expect_failed_drain(c, id, cause)
  local drained, err = c:drain(id, 5000)
  t.ok(not drained)
  t.match(err.message, ("its stop has failed on n%d: %s"):format(id, cause))
end

t.it("a service that fails to stop stays until the order is repeated [slow]", function()
  local hosts <close>, c, net = start()
  hosts:set_busy(1, MOUNT)
  request_move(c)
  c:run_for(3000)
  t.eq(net:count_periods(UNIT), 2)
  expect_failed_drain(c, 1, "srv.mount has not stopped")
  hosts:set_busy(1, nil)
  c:run_for(TTL_MS + 2000)
  t.ok(net:find(UNIT, 1))
  t.eq(
    { net:count_periods(ADDRESS), net:count_periods(MOUNT), net:count_periods(UNIT) },
    { 1, 1, 3 }
  )
  t.ok(c:drain(1))
  hosts:wait_running(2, PARTS, 100)
end, LONG)

for _, repair in ipairs { "start", "stop" } do
  t.it("a service that can neither stop nor start waits for a repair [slow]: " .. repair, function()
    local hosts <close>, c, net = start()
    hosts:set_busy(1, MOUNT)
    hosts.is_broken[1] = true
    expect_failed_drain(c, 1, "srv.mount")
    c:run_for(TTL_MS + 2000)
    t.match(net:problems(1), "can neither stop nor start it: srv.mount has not stopped; starting")
    t.eq(net:count_periods(MOUNT), 1)
    hosts:set_busy(1, nil)
    if repair == "stop" then
      request_move(c)
    else
      hosts.is_broken[1] = false
      hosts:wait_running(1, PARTS, 6000)
      c:run_for(4000)
      t.ok(not net:problems(1):find "neither")
      hosts:stop_unit(1, UNIT, 0) -- A failure now moves the service as usual.
    end
    hosts:wait_running(2, PARTS, 6000)
  end, LONG)
end

t.it("a failed stop command of a oneshot unit fails a drain", function()
  local hosts <close>, c = start()
  hosts.stop_ms[UNIT] = 2000
  t.ok(not c:drain(1, 1000))
  hosts.properties[1][UNIT] = { Type = "oneshot", ActiveState = "failed", Result = "exit-code" }
  expect_failed_drain(c, 1, "nginx.service has failed")
end)

t.it("a drain kills a slow unit, and prefer does not bypass a failed stop [slow]", function()
  local hosts <close>, c, net = start { stop_ms = 1000 }
  hosts.stop_ms[UNIT] = 60000
  t.ok(c:drain(1))
  hosts:set_busy(2, MOUNT)
  expect_failed_drain(c, 2, "srv.mount")
  t.ok(c:undrain(2))
  t.ok(c:undrain(1))
  c:run_for(5000)
  hosts:wait_running(2, PARTS, 100)
  t.eq(net:count_periods(UNIT), 3)
end, LONG)

t.it("a service that fails to stop for a preferred node stays, with a warning [slow]", function()
  local hosts <close>, c, net = start()
  t.ok(c:drain(1))
  hosts:set_busy(2, MOUNT)
  t.ok(c:undrain(1))
  c:run_for(TTL_MS + 12000)
  t.eq({ net:count_periods(MOUNT), net:count_periods(UNIT) }, { 2, 3 })
  t.match(net:problems(2), "although the preferred node n1 is ready, .*srv.mount has not stopped")
  hosts:set_busy(2, nil)
  request_move(c)
  hosts:wait_running(1, PARTS, 6000)
end, LONG)

t.describe("host_check [slow]", function()
  -- Returns hosts on which the check fails for the nodes in the set `broken`.
  local function start_checked(settings)
    local entry = web(settings)
    entry.host_check = { argv = { "db-alive" } }
    local hosts, c = new(entry)
    hosts.broken = {}
    c:program("db-alive", function(node)
      return { run_ms = 1, code = hosts.broken[node.id] and 1 or 0 }
    end)
    c:start()
    hosts:wait_running(1, PARTS, 8000)
    return hosts, c
  end

  local function find_problem(c, id, code)
    for _, problem in ipairs(t.ok(c:node(id):status()).problems) do
      if problem.code == code then
        return problem
      end
    end
  end

  t.it("keeps a standby that fails it from taking the service", function()
    local hosts <close>, c = start_checked()
    hosts.broken[2] = true
    c:run_for(8000)
    t.match(t.ok(find_problem(c, 2, "app_report")).cause, "web: host_check: `db%-alive`")
    c:drain(1)
    hosts:wait_running(3, PARTS, 3000)
    t.eq(hosts.net:count_periods(UNIT), 2)
  end)

  t.it("moves the service after `fall` failures, and back after `rise` passes", function()
    local hosts <close>, c = start_checked { interval_ms = 500, fall = 6, rise = 10 }
    c:run_for(10000) -- A failure directly after a start would keep the service from returning.
    hosts.broken[1] = true
    c:run_for(2400)
    expect_undisturbed(hosts.net)
    hosts:wait_running(2, PARTS, 2000)
    hosts.broken[1] = nil
    c:run_for(4400)
    t.ok(hosts.net:find(UNIT, 2))
    hosts:wait_running(1, PARTS, 20000)
  end)

  t.it("reports the lack of a standby, and stops the service if all nodes fail it", function()
    local hosts <close>, c = start_checked()
    hosts.broken = { [2] = true, [3] = true }
    c:run_for(20000)
    t.match(t.ok(find_problem(c, 2, "no_standby")).cause, "web has no healthy standby")
    hosts.broken[1] = true
    c:run_for(5000)
    t.eq(hosts.net:find(UNIT), nil)
    hosts.broken[3] = nil
    hosts:wait_running(3, PARTS, 5000)
    t.eq(hosts.net:count_periods(UNIT), 2)
  end)

  t.it("does not replace `check`", function()
    local hosts <close> = start_checked { check = { http = "http://service/" } }
    hosts.c:run_for(3000)
    hosts.sick = 1
    hosts:wait_running(2, PARTS, 5000)
  end)
end)
