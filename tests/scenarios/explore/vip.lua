-- Two hosts never have an address at the same time, and it returns to the preferred node after the
-- faults.
local t = require "moonkeeper.test"
local Network = require "lib.vip_network"
local RELOCATING_FAULTS = require "lib.relocating_faults"
local wait_healthy = require "lib.wait_healthy"

local ADDRESS = "10.0.0.100"
local SETTINGS = { address = ADDRESS .. "/24", interface = "eth0", prefer = { "n1", "n2" } }

t.it("bundled:vip assigns an address to one host", function()
  local net <close> = Network.new { SETTINGS }
  net.c:start()
  -- The model cannot tell that a host without power has lost its addresses, but their lifetime ends
  -- anyway.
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
  net.c:run_until(function()
    return net:find(ADDRESS)
  end, 90000, "the address is assigned")
  net:count_periods(ADDRESS)
end, { modes = { "sim" }, timeout_ms = 120000 })

t.it("an address that is not exclusive ends up on one host, which has announced it last", function()
  local net <close> =
    Network.new { { address = ADDRESS .. "/24", interface = "eth0", exclusive = false } }
  local c = net.c
  c:start()
  c:explore { for_ms = 10000, runs = 320 }
  wait_healthy(c, 90000)
  c:run_for(3000) -- the lifetime of an address that a crashed node has left behind
  local holders, periods = net:list_holders(ADDRESS), #net.periods
  t.eq(#holders, 1)
  net:wait_announced(ADDRESS, holders[1], 8100)
  c:run_for(10000)
  t.eq({ net:list_holders(ADDRESS), #net.periods }, { holders, periods })
end, { modes = { "sim" }, timeout_ms = 200000 })

t.it("an address that is not exclusive stays available, whichever nodes are cut off", function()
  local net <close> =
    Network.new { { address = ADDRESS .. "/24", interface = "eth0", exclusive = false } }
  local c = net.c
  c:start()
  c:run_until(function()
    return net:find(ADDRESS)
  end, 5000, "the address is assigned")
  local holder = c:node(net.periods[1].node)
  t.ok(holder:eval "is_first_start = true return true")
  c:explore { for_ms = 10000, faults = { "partition", "transfer" }, runs = 160 }
  c:run_for(5000)
  -- A successor that loses its quorum spends a second on the record of its start. With --schedule,
  -- any fault can occur, and the crash of a holder leaves a longer gap.
  local gap_ms = holder:eval "return is_first_start" and 1100 or 3000
  local covered_ms = net.periods[1].from_ms
  for _, period in ipairs(net.periods) do
    t.le(period.from_ms, covered_ms + gap_ms, "a successor adds the address right after its claim")
    covered_ms = math.max(covered_ms, period.until_ms)
  end
  t.le(c:now_ms(), covered_ms)
end, { modes = { "sim" }, timeout_ms = 120000 })
