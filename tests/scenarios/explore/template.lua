-- Files and services converge despite faults, bad values and reverts, and serial hosts take turns.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local Hosts = require "lib.template_hosts"
local Pair = require "lib.template_pair"
local wait_healthy = require "lib.wait_healthy"

t.requires "sim"

local OPTIONS = { timeout_ms = 900000 }

local function explore_values(hosts, values, faults)
  local writer = mk.task.spawn(function()
    for _, value in ipairs(values) do
      hosts:set(value)
      hosts.c:run_for(1700)
    end
  end)
  hosts.c:explore { for_ms = 2000 * #values, faults = faults }
  writer:join()
end

for _, serial in ipairs { false, true } do
  t.it(
    ("bundled:template converges after failures and a revert, serial = %s"):format(serial),
    function()
      local hosts <close> = Hosts.new { serial = serial }
      explore_values(hosts, { "b", "invalid", "fatal", "b" })
      hosts:expect("b", nil, 50000) -- earlier than the periodic verification
      wait_healthy(hosts.c, 120000)
      hosts:expect "b"
      t.eq(hosts:list_exposed "invalid", {})
      if serial then
        hosts.c:check_no_overlap { program = "reload" }
      end
    end,
    OPTIONS
  )
end

t.it("bundled:template never reloads an unchanged rendering", function()
  local hosts <close> = Hosts.new {}
  explore_values(hosts, { "a", "a" })
  hosts.c:run_for(15000)
  t.eq(#hosts.c:programs "reload", 3)
end, OPTIONS)

t.it("bundled:template confines a bad value to one serial host that stays up", function()
  local hosts <close> = Hosts.new { serial = true }
  explore_values(hosts, { "fatal", "fatal" }, {
    "transfer",
    "redeploy",
    "reconfigure",
    "clock_step",
    "host_error",
    "host_hang",
    "start_error",
    "exit_error",
    "file_error",
    "lose_request",
    "lose_reply",
  })
  hosts.c:run_for(30000)
  t.le(#hosts:list_exposed "fatal", 1)
  hosts:set "b"
  hosts:expect("b", nil, 50000)
end, OPTIONS)

for name, changes in pairs {
  reload = { reload = { "reload" } },
  unit = { unit = "web", serial = true },
} do
  t.it("bundled:template gives a service only matching files, with " .. name, function()
    local pair <close> = Pair.new(changes)
    if changes.unit then
      pair:stop(3)
    end
    explore_values(pair, { "b", "fatal", "invalid", "c" })
    pair:expect("c", 120000)
    wait_healthy(pair.c, 120000)
    t.eq(pair.mismatches, {})
    t.eq(pair.units[3].loaded, not changes.unit and "c" or nil)
  end, OPTIONS)
end
