-- Tests what bundled:service does if an unmount fails for a restart, a deployment or a shutdown.
-- script_service.lua covers failed moves.
local Hosts = require "lib.systemd_hosts"
local t = require "moonkeeper.test"

t.requires "sim"

local MOUNT, UNIT = "srv.mount", "db.service"
local MISSING = "missing.service" -- is not installed on n1
local UNPLUGGED = { address = "10.1.0.100/24", interface = "eth1" } -- has no carrier on n1
local PARTS = { MOUNT, UNIT }
local TTL_MS = 10000
local LONG = { timeout_ms = 300000 }

local function settings(changes)
  local entry = { name = "db", units = PARTS, prefer = { "n1", "n2" }, ttl_ms = TTL_MS }
  for name, value in pairs(changes or {}) do
    entry[name] = value
  end
  return { services = { entry } }
end

local function deploy(c, changes, trial_ms)
  local opts = { config = settings(changes), trial_ms = trial_ms or 1000 }
  return c:deploy("service", "bundled:service", opts)
end

-- Returns hosts on which n1 runs the service, and cannot unmount its file system.
local function start(changes)
  local hosts = Hosts.new {}
  hosts.properties[1][MISSING] = { LoadState = "not-found" }
  hosts.net.link_down[1] = UNPLUGGED.interface
  hosts.c:start()
  t.ok(deploy(hosts.c, changes, 0))
  hosts:wait_running(1, PARTS, 6000)
  hosts:set_busy(1, MOUNT)
  return hosts, hosts.c, hosts.net
end

local function give_order(c, order)
  local key = "mk.control/singleton/service/db/order"
  t.ok(c:propose("kv", "set", { key = key, value = order }))
end

local function wait_restarted(hosts)
  local count = hosts.net:count_periods(UNIT)
  hosts.c:run_until(function()
    return hosts.net:count_periods(UNIT) > count
  end, TTL_MS, "the unit starts again")
end

-- Checks that the service is still on n1 after every lease and reservation has had the time to
-- expire.
local function expect_stay(hosts)
  hosts.c:run_for(TTL_MS + 3000)
  t.eq(hosts.net:count_periods(MOUNT), 1)
  t.ok(hosts.net:find(UNIT, 1))
end

local function reload_app(c)
  t.ok(c:reload(1, { force = true }))
end

local function restart_node(c)
  c:stop(1)
  t.ok(c:restart(1))
end

t.it("a service that fails to unmount for a restart starts again on its host", function()
  local hosts <close>, c, net = start()
  give_order(c, {})
  wait_restarted(hosts)
  t.ok(net:find(UNIT, 1))
  t.eq(net:count_periods(MOUNT), 1)
end)

local RESTARTS = {
  {
    "a deployment",
    function(c)
      t.ok(deploy(c, { stop_ms = 5000 }))
    end,
  },
  { "a restart of the app", reload_app },
  { "a restart of the node", restart_node },
}

for _, restart in ipairs(RESTARTS) do
  t.it("a service that fails to unmount stays on its host [slow]: " .. restart[1], function()
    local hosts <close>, c, net = start()
    restart[2](c)
    expect_stay(hosts)
    t.eq(net:count_periods(UNIT), 2)
    hosts:stop_unit(1, UNIT, 0) -- A failure moves the service as usual.
    c:run_until(function()
      return net:find(UNIT, 2)
    end, 2 * TTL_MS)
  end, LONG)
end

t.it("a service stays if it also has to be killed after stop_ms [slow]", function()
  local hosts <close>, c = start { stop_ms = 1000 }
  hosts.stop_ms[UNIT] = 60000
  restart_node(c)
  expect_stay(hosts)
end, LONG)

-- Gives n1 a service in another app that takes longer than TTL_MS to stop.
local function add_slow_service(hosts)
  local config = { services = { { name = "web", units = { "web.service" }, nodes = { "n1" } } } }
  t.ok(hosts.c:deploy("web", "bundled:service", { config = config, trial_ms = 0 }))
  hosts:wait_running(1, { "web.service" }, 6000)
  hosts.stop_ms["web.service"] = 2 * TTL_MS
end

t.it("a service stays if other work delays the restart of its node [slow]", function()
  local hosts <close>, c = start()
  add_slow_service(hosts)
  restart_node(c)
  expect_stay(hosts)
end, LONG)

local function find_outage(c, node)
  for _, problem in ipairs(t.ok(c:node(node):status()).problems) do
    if problem.impact == "work" and problem.cause:find "service/db" then
      return problem.cause
    end
  end
end

t.it("the other nodes report a kept service once it has been down for 10 s [slow]", function()
  local hosts <close>, c, net = start()
  add_slow_service(hosts)
  c:stop(1, { wait = false })
  c:run_for(9000)
  t.eq(find_outage(c, 2), nil)
  c:run_for(3000)
  for _ = 1, 6 do
    t.match(find_outage(c, 2), "kept on n1, where srv.mount has not stopped")
    t.match(find_outage(c, 3), "kept on n1")
    t.ok(not net:problems(1):find "srv.mount is running")
    c:run_for(1000)
  end
  c:stop(1)
  t.ok(c:restart(1))
  expect_stay(hosts)
  t.eq(find_outage(c, 2), nil)
end, LONG)

for _, is_isolated in ipairs { false, true } do
  local name = "a kept mount is stray once the service may start elsewhere [slow]: "
  t.it(name .. (is_isolated and "its node is cut off" or "its host is unhealthy"), function()
    local _ <close>, c, net =
      start { addresses = { { address = "10.0.0.100/24", interface = "eth0" } } }
    local function is_stray()
      return net:problems(1):find "srv.mount is running on this node"
    end
    c:stop(1)
    net.link_down[1] = true
    t.ok(c:restart(1))
    c:run_for(TTL_MS - 3000)
    t.ok(not is_stray())
    if is_isolated then
      c:isolate(1)
    end
    c:run_until(is_stray, TTL_MS + 5000, "the mount is reported")
  end, LONG)
end

t.it("a service stays if it is stopped again before its units have started [slow]", function()
  local hosts <close>, c = start()
  hosts.show_ms = 500
  c:stop(1)
  t.ok(c:restart(1))
  c:run_until(function()
    return c:query("kv", "get", { key = "lock/singleton/unit/" .. MOUNT .. "/owner" }).value
  end, TTL_MS)
  restart_node(c)
  expect_stay(hosts)
end, LONG)

local function order_restart(c)
  give_order(c, {})
end

local SECOND_RESTARTS = { { "an order", order_restart }, table.unpack(RESTARTS) }

local function get_token(c)
  return c:query("kv", "get", { key = "lock/singleton/service/db/holder" }).version
end

-- Restarts the service, and returns while its next tenure is waiting to record its start.
local function delay_resumption(c)
  local token = get_token(c)
  c:inject { fault = "lose_request", call = "set", subject = "db/start=" }
  order_restart(c)
  c:run_until(function()
    return (get_token(c) or 0) > token
  end, TTL_MS, "n1 claims the service again")
end

for _, restart in ipairs(SECOND_RESTARTS) do
  t.it("a service stays if it is stopped right after its claim [slow]: " .. restart[1], function()
    local hosts <close>, c = start()
    delay_resumption(c)
    restart[2](c)
    expect_stay(hosts)
  end, LONG)
end

t.it("a service stays if a slow restart of its node begins before it resumes [slow]", function()
  local hosts <close>, c = start()
  add_slow_service(hosts)
  c:inject { fault = "lose_request", call = "set", subject = "db/holder$" }
  order_restart(c)
  c:run_until(function()
    return not get_token(c)
  end, TTL_MS)
  c:run_for(1500) -- The first renewal of the reservation was due before the shutdown.
  restart_node(c)
  expect_stay(hosts)
end, LONG)

-- An election has this effect on a write.
local LOST_WRITES = {
  { "the reservation [slow]", { fault = "lose_request", call = "set", subject = "db/next$" } },
  { "the locks of the units [slow]", { fault = "lose_request", call = "txn" } },
}

for _, case in ipairs(LOST_WRITES) do
  t.it("a service stays if a write times out during its restart: " .. case[1], function()
    local _ <close>, c, net = start { ttl_ms = 2 * TTL_MS }
    local fault = c:inject(case[2])
    give_order(c, {})
    fault:wait()
    c:run_until(function()
      return net:count_periods(UNIT) > 1
    end, 2 * TTL_MS - 2000, "the unit starts again before the lease would have expired")
    t.ok(net:find(UNIT, 1))
  end, LONG)
end

t.it("a restart does not bypass a drain that has failed [slow]", function()
  local hosts <close>, c = start()
  t.ok(not c:drain(1, 5000))
  restart_node(c)
  expect_stay(hosts)
  hosts:set_busy(1, nil)
  t.ok(c:drain(1))
  hosts:wait_running(2, PARTS, 100)
end, LONG)

t.it("a move that is waiting for its target does not take over a restart [slow]", function()
  local hosts <close>, c = start()
  if c:leader().id ~= 1 then
    t.ok(c:transfer(1))
  end
  c:delay(1, 2, 100, 100)
  c:run_for(3000) -- n2 is now ready to take the service.
  local move = { token = get_token(c), node = "n2" }
  t.ok(c:propose("kv", "set", { key = "mk.control/singleton/service/db", value = move }))
  order_restart(c)
  expect_stay(hosts)
end, LONG)

t.it("a deployment that prefers another host does not move the service [slow]", function()
  local hosts <close>, c = start()
  t.ok(deploy(c, { prefer = { "n2" }, stop_ms = 5000 }))
  expect_stay(hosts)
end, LONG)

local REJECTED = {
  { "excludes the host [slow]", { nodes = { "n2", "n3" } } },
  { "excludes the host, even without a trial [long]", { nodes = { "n2", "n3" } }, trial_ms = 0 },
  { "renames the service [slow]", { name = "other", prefer = { "n2" } } },
  { "omits the mount [long]", { units = { UNIT } } },
  {
    "adds a unit that the host lacks, even without a trial [slow]",
    { units = { MOUNT, UNIT, MISSING } },
    trial_ms = 0,
  },
  {
    "needs a link that is down, in a trial that outlasts ttl_ms [slow]",
    { addresses = { UNPLUGGED } },
    trial_ms = 2 * TTL_MS,
  },
  {
    "needs a link that is down, even without a trial [slow]",
    { addresses = { UNPLUGGED } },
    trial_ms = 0,
  },
}

for _, case in ipairs(REJECTED) do
  t.it("a deployment fails if it " .. case[1], function()
    local hosts <close>, c = start()
    local _, err = deploy(c, case[2], case.trial_ms)
    t.match(tostring(err), "cannot stop the service db on n1: srv.mount has not stopped")
    expect_stay(hosts)
  end, LONG)
end

for _, case in ipairs(REJECTED) do
  t.it("a deployment that restarts the app fails if it " .. case[1], function()
    local hosts <close>, c = start()
    hosts.show_ms = 300 -- longer than a deployment without a trial
    local opts = { config = settings(case[2]), trial_ms = case.trial_ms or 1000 }
    local _, err = c:deploy("service", "../../../scripts/service.lua", opts)
    t.match(tostring(err), "cannot stop the service db on n1: srv.mount has not stopped")
    expect_stay(hosts)
  end, LONG)
end

t.it(
  "a deployment fails if it omits a mount that the failed stop has not reached [slow]",
  function()
    local hosts <close>, c = start { units = { "first.mount", MOUNT, UNIT } }
    local _, err = deploy(c)
    t.match(tostring(err), "cannot stop the service db on n1: first.mount has not stopped")
    expect_stay(hosts)
  end,
  LONG
)

t.it("a version that does not start is rolled back on the same host [slow]", function()
  local hosts <close>, c = start()
  local _, err = deploy(c, { check = { http = "http://nowhere/" }, start_ms = 2000 })
  t.match(tostring(err), "the HTTP check failed")
  expect_stay(hosts)
end, LONG)

t.it("after a shutdown, the service waits for ttl_ms, and the unmount is retried [slow]", function()
  local hosts <close>, c, net = start()
  c:stop(1)
  hosts:set_busy(1, nil)
  c:run_for(TTL_MS - 1000)
  t.eq(net:count_periods(UNIT), 1)
  hosts:wait_running(2, PARTS, 2000)
end, LONG)

-- The quorum guard stops the service before n3 exits. n1 claims it again, but does not start it.
for _, leader in ipairs { 1, 3 } do
  t.it("a service stays if its node is the last to shut down [slow]: leader n" .. leader, function()
    local hosts <close>, c = start()
    if c:leader().id ~= leader then
      t.ok(c:transfer(leader))
    end
    hosts.show_ms = 50
    c:stop(2)
    c:run_for(6000)
    c:stop(3)
    c:stop(1)
    t.ok(c:restart(2))
    t.ok(c:restart(3))
    c:run_for(TTL_MS // 3)
    t.ok(c:restart(1))
    expect_stay(hosts)
  end, LONG)
end

t.it("a service remains kept for as long as it waits to resume [slow]", function()
  local hosts <close>, c = start()
  c:stop(1)
  t.ok(
    c:propose("kv", "set", { key = "lock/singleton/unit/" .. UNIT .. "/owner", value = "other" })
  )
  t.ok(c:restart(1))
  c:run_for(2 * TTL_MS)
  t.ok(c:query("kv", "get", { key = "lock/singleton/service/db/next" }).value)
  t.eq(hosts.net:count_periods(UNIT), 1)
end, LONG)

t.it("a mount on a standby blocks neither a deployment nor a restart [slow]", function()
  local hosts <close>, c, net = start()
  hosts:set_busy(1, nil)
  hosts:set_busy(3, MOUNT)
  hosts:start_unit(3, MOUNT)
  t.ok(deploy(c, { nodes = { "n2" } }))
  t.ok(net:find(UNIT, 2))
  give_order(c, {})
  wait_restarted(hosts)
end, LONG)

t.it("the removal of the app does not keep a service, and retries the unmount [slow]", function()
  local hosts <close>, c, net = start()
  t.ok(c:propose("mk.apps", "remove", { name = "service" }))
  c:run_for(TTL_MS // 2)
  t.ok(net:find(MOUNT, 1))
  hosts:set_busy(1, nil)
  c:run_until(function()
    return not net:find(MOUNT, 1)
  end, 2000, "the cleanup unmounts the file system")
end, LONG)

-- Frees the mount on n1 after a while, and checks that n2 mounts it only after n1 has unmounted it.
local function expect_late_move(hosts)
  hosts.c:run_for(TTL_MS // 4)
  hosts:set_busy(1, nil)
  hosts:wait_running(2, PARTS, 3 * TTL_MS)
end

-- A deployment of the second one restarts the app.
local SCRIPTS = { "bundled:service", "../../../scripts/service.lua" }

for _, script in ipairs(SCRIPTS) do
  t.it("a rollback to another name waits for a retry of the unmount [slow]: " .. script, function()
    local hosts <close>, c = start()
    hosts:set_busy(1, nil)
    t.ok(deploy(c, { name = "other", nodes = { "n2" } }))
    hosts:set_busy(1, MOUNT)
    local opts = { config = settings { nodes = { "n1" } }, trial_ms = 6 * TTL_MS, wait = false }
    t.ok(c:deploy("service", script, opts))
    hosts:wait_running(1, PARTS, TTL_MS)
    c:run_for(2000)
    t.ok(c:rollback "service")
    -- A node of release 0.8 waits only for the lock.
    c:run_for(TTL_MS // 3)
    t.ok(c:query("kv", "get", { key = "lock/singleton/unit/" .. MOUNT .. "/owner" }).value)
    expect_late_move(hosts)
  end, LONG)
end

for _, script in ipairs(SCRIPTS) do
  t.it("a service stays if its mount becomes busy before a rollback [slow]: " .. script, function()
    local hosts <close>, c, net = start()
    hosts:set_busy(1, nil)
    local opts = { config = settings { stop_ms = 5000 }, trial_ms = 6 * TTL_MS, wait = false }
    t.ok(c:deploy("service", script, opts))
    wait_restarted(hosts)
    c:run_for(2000)
    hosts:set_busy(1, MOUNT)
    t.ok(c:rollback "service")
    c:run_for(3 * TTL_MS)
    t.eq(net:count_periods(MOUNT), 2)
    t.ok(net:find(UNIT, 1))
  end, LONG)
end

local ABANDONING = {
  { "excludes the host", { nodes = { "n2", "n3" } } },
  { "renames the service", { name = "other" } },
}

for _, script in ipairs(SCRIPTS) do
  for _, case in ipairs(ABANDONING) do
    local name = ("a deployment during a shutdown fails if it %s [slow]: %s"):format(
      case[1],
      script
    )
    t.it(name, function()
      local hosts <close>, c = start()
      c:stop(1)
      local _, err = c:deploy("service", script, { config = settings(case[2]), trial_ms = 0 })
      t.match(tostring(err), "cannot stop the service db on n1: srv.mount has not stopped")
      t.ok(c:restart(1))
      expect_stay(hosts)
    end, LONG)
  end
end

t.it("a deployment during a shutdown succeeds if the service can stay [slow]", function()
  local hosts <close>, c = start()
  c:stop(1)
  local opts = { config = settings { nodes = { "n1", "n2" } }, trial_ms = 1000, wait = false }
  t.ok(c:deploy("service", "bundled:service", opts))
  c:run_for(TTL_MS // 3)
  t.ok(c:restart(1))
  t.eq(t.ok(c:wait_rollout "service"), 2)
  expect_stay(hosts)
end, LONG)

t.it("a service of another app waits for a retry of the unmount [slow]", function()
  local hosts <close>, c = start()
  c:stop(1)
  local config = settings { name = "other" }
  t.ok(c:deploy("other", "bundled:service", { config = config, trial_ms = 0, wait = false }))
  t.ok(c:propose("mk.apps", "remove", { name = "service" }))
  expect_late_move(hosts)
end, LONG)

t.it("a maintenance that cannot end because of a busy mount is reported [slow]", function()
  local hosts <close>, c, net = start()
  t.ok(hosts:order("db", { state = "unmanaged" }))
  c:run_until(function()
    return net:problems(2):find "is unmanaged on n1"
  end, TTL_MS)
  c:drain(1, 3000)
  c:stop(1)
  t.ok(c:restart(1))
  t.ok(hosts:order("db", {}))
  c:run_until(function()
    return net:problems(1):find "the maintenance of the service db cannot end"
  end, 3 * TTL_MS, "n1 reports the failed stop")
  t.eq(net:count_periods(MOUNT), 1)
  expect_late_move(hosts)
  c:run_for(2000)
  t.eq(net:problems(1), "")
end, LONG)
