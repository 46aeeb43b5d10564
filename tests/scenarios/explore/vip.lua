-- Two hosts never have an address at the same time, and it returns to the preferred node after the faults.
local t = require "moonkeeper.test"
local Network = require "lib.vip_network"
local RELOCATING_FAULTS = require "lib.relocating_faults"
local wait_healthy = require "lib.wait_healthy"

local ADDRESS = "10.0.0.100"
local SETTINGS = { address = ADDRESS .. "/24", interface = "eth0", prefer = { "n1", "n2" } }

t.it("bundled:vip assigns an address to one host", function()
  local net <close> = Network.new { SETTINGS }
  net.c:start()
  -- The model cannot tell that a host without power has lost its addresses, but their lifetime ends anyway.
  net.c:explore { for_ms = 10000, exclude = RELOCATING_FAULTS, runs = 320 }
  net:wait_holder(ADDRESS, 1, 30000)
  net.c:run_for(10000)
  t.ok(net:find(ADDRESS, 1), "the preferred node keeps the address")
  net:count_periods(ADDRESS)
  wait_healthy(net.c, 30000)
end, { modes = { "sim" }, timeout_ms = 120000 })

t.it("bundled:vip stays exclusive while its programs fail", function()
  local net <close> = Network.new { SETTINGS }
  net.c:start()
  net.c:explore { for_ms = 10000, runs = 160 }
  net.c:run_until(function() return net:find(ADDRESS) end, 90000, "the address is assigned")
  net:count_periods(ADDRESS)
end, { modes = { "sim" }, timeout_ms = 120000 })
