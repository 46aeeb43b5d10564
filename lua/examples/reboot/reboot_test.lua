-- Tests reboot.lua with hosts that crash or do not return.
--
--   $ moonkeeper test reboot_test.lua
--   ...3 passed, 0 failed...
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

local BOOT_ID = "/proc/sys/kernel/random/boot_id"

-- Returns a cluster that has begun to reboot, and the hosts that it has rebooted so far.
local function start(n, broken_id)
  local c = t.cluster { n = n, scripts = { "reboot.lua" } }
  local reboots = {}
  c:allow_user "root"
  c:program("moonkeeper", function(node, argv) -- calls c:drain or c:undrain
    return { code = c[argv[2]](c, node.id) and 0 or 1 }
  end)
  c:program("systemctl", function(node)
    for _, other in ipairs(c:nodes()) do
      t.ok(other:alive(), "another host is down")
    end
    table.insert(reboots, node.id)
    c:crash(node.id, { host = true })
    node:write_file(BOOT_ID, "boot " .. #reboots)
    c:run_for(math.random(1000, 30000))
    if node.id ~= broken_id then
      c:restart(node.id)
    end
  end)
  for _, node in ipairs(c:nodes()) do
    node:write_file(BOOT_ID, "boot 0")
  end
  c:start()
  t.ok(c:wait_leader():call("reboot", "start"))
  return c, reboots
end

t.it("reboots each host once", function()
  local c <close>, reboots = start(3)
  -- A node crashes after it has recorded its boot ID, and before it can reboot.
  c:inject({ fault = "crash", call = "set", subject = "reboot/plan", point = "effect" }):wait()
  c:run_for(240000)
  t.eq(reboots, { 1, 2, 3 })
  t.ok(c:node(1):call("reboot", "start")) -- fails unless the previous plan is complete
end, { timeout_ms = 300000 })

t.it("stops until a missing host returns", function()
  local c <close>, reboots = start(3, 2)
  c:run_for(700000)
  t.eq(reboots, { 1, 2 })
  t.match(mk.json.encode(c:node(1):status().problems), "the reboot of n2 has not finished")
  c:restart(2)
  c:run_until(function()
    return reboots[3] == 3
  end, 60000, "the last host reboots")
end, { timeout_ms = 800000 })

t.it("waits while another host is down, even if a quorum would remain", function()
  local c <close>, reboots = start(5)
  c:crash(5, { host = true })
  c:run_for(30000)
  t.eq(reboots, {})
end)
