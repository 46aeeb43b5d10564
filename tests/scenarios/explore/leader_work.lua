-- Leader-only work continues while a host is broken, and the status reports its outages.
local t = require "moonkeeper.test"

local function explore(limits, max_faults)
  local c <close>, posts = t.cluster { scripts = { "tests/scenarios/scripts/poster.lua" } }, 0
  c:http_server("http://feed.example/", function() posts = posts + 1 end)
  c:start()
  function limits.working() return posts end
  c:monitor(limits)
  c:explore { for_ms = 5000, runs = 160, max_faults = max_faults }
end

-- If the work has failed on all available nodes, the pause between elections can delay it for longer.
t.it("mk.while_leader makes progress", function() explore({ max_outage_ms = 25000 }, 2) end)

t.it("mk.while_leader has a truthful status", function() explore { max_unreported_ms = 20000 } end)
