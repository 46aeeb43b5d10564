-- The example of the manual stays up under all kinds of faults, and `status` reports any outage.
local t = require "moonkeeper.test"
local Hosts = require "lib.systemd_hosts"

t.requires "sim"

local URL = "http://127.0.0.1/"

local function explore_service(limits)
  local hosts <close> = Hosts.new {
    scripts = { "bundled:service" },
    config = {
      services = {
        { name = "web", units = { "nginx.service" }, check = { http = URL }, prefer = { "n1" } },
      },
    },
  }
  local c = hosts.c
  c:http_server(URL, function(node)
    return { status = hosts.net:find("nginx.service", node.id) and 200 or 502 }
  end)
  c:start()
  hosts:wait_running(1, { "nginx.service" }, 30000)
  function limits.working()
    for _, node in ipairs(c:nodes()) do
      if hosts.net:find("nginx.service", node.id) and not node:is_broken(URL) then
        return true
      end
    end
  end
  c:monitor(limits)
  c:explore { for_ms = 5000, runs = 96 }
end

t.it("a service stays up", function()
  explore_service { max_outage_ms = 30000 }
end)

t.it("status reports a service that is down", function()
  explore_service { max_unreported_ms = 20000 }
end)
