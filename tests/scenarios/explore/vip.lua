-- Two hosts never have an address at the same time, and it returns to the preferred node after the faults.
local t = require "moonkeeper.test"
local Network = require "lib.vip_network"
local wait_healthy = require "lib.wait_healthy"

local ADDRESS = "10.0.0.100"

t.it("bundled:vip assigns an address to one host", function()
  local settings = { address = ADDRESS .. "/24", interface = "eth0", prefer = { "n1", "n2" } }
  local net <close> = Network.new { settings }
  net.c:start()
  -- The model cannot tell that a host without power has lost its addresses, but their lifetime ends anyway.
  net.c:explore { for_ms = 10000, exclude = { "move" } } -- A move overrides the preference.
  net:wait_holder(ADDRESS, 1, 30000)
  net.c:run_for(10000)
  t.ok(net:find(ADDRESS, 1), "the preferred node keeps the address")
  net:count_periods(ADDRESS)
  wait_healthy(net.c, 30000)
end, { modes = { "sim" }, timeout_ms = 120000 })
