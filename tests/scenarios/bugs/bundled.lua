-- Expected failures: tests/scenarios/explore.py checks that c:explore finds these defects of the bundled
-- scripts. A test moves to ../explore when its script is fixed.
local t = require "moonkeeper.test"
local Hosts = require "lib.systemd_hosts"
local tasks = require "lib.tasks"

t.requires "sim"

local URL = "http://127.0.0.1/"

local function explore_service(limits)
  local hosts <close> = Hosts.new { scripts = { "bundled:service" }, config = { services = {
    { name = "web", units = { "nginx.service" }, check = { http = URL }, prefer = { "n1" } } } } }
  local c = hosts.c
  c:http_server(URL, function(node)
    return { status = hosts.net:find("nginx.service", node.id) and 200 or 502 }
  end)
  c:start()
  hosts:wait_running(1, { "nginx.service" }, 30000)
  function limits.working()
    for _, node in ipairs(c:nodes()) do
      if hosts.net:find("nginx.service", node.id) and not node:is_broken(URL) then return true end
    end
  end
  c:monitor(limits)
  c:explore { for_ms = 5000, runs = 96 }
end

t.it("a service stays up", function() explore_service { max_outage_ms = 30000 } end)

t.it("status reports a service that is down", function() explore_service { max_unreported_ms = 20000 } end)

t.it("tasks with three retries survive one fault", function(mode)
  local c <close> = tasks.cluster(mode)
  tasks.start(c)
  tasks.submit_many(c, 1, 20, { argv = { "works" }, retries = 3 })
  c:explore { for_ms = 3000, max_faults = 1, runs = 96 }
  c:run_until(function()
    c:run_for(500)
    return tasks.count(c, "done") + tasks.count(c, "failed") == 20
  end, 60000, "all have ended")
  t.eq(tasks.count(c, "failed"), 0, "failed tasks")
end)
