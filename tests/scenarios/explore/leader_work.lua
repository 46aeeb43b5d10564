-- Leader-only work continues while a host is broken, and the status reports its outages.
local t = require "moonkeeper.test"

local function explore(limits, max_faults)
  local c <close>, posts = t.cluster { scripts = { "tests/scenarios/scripts/poster.lua" } }, 0
  c:http_server("http://feed.example/", function()
    posts = posts + 1
  end)
  c:start()
  function limits.working()
    return posts
  end
  c:monitor(limits)
  c:explore { for_ms = 5000, runs = 160, max_faults = max_faults }
end

-- If the work has failed on all available nodes, the pause between elections can delay it for
-- longer.
t.it("mk.while_leader makes progress", function()
  explore({ max_outage_ms = 45000 }, 2)
end)

t.it("mk.while_leader has a truthful status", function()
  explore { max_unreported_ms = 20000 }
end)

t.it("work that fails everywhere does not move healthy work after faults", function()
  local c <close> = t.cluster {
    scripts = { "tests/scenarios/scripts/poster.lua" },
    config = { has_neighbor = true },
  }
  c:allow_errors()
  c:http_server("http://feed.example/", { status = 502 })
  c:start()
  c:run_for(14000)
  c:explore { for_ms = 5000, runs = 40, max_faults = 2 }
  c:run_for(40000)
  local term = c:wait_leader():term()
  c:run_for(60000)
  t.eq(c:leader():term(), term)
end, { timeout_ms = 300000 })
