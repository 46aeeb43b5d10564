-- No part of a service ever runs on two hosts, and it returns to the preferred node after the faults.
local t = require "moonkeeper.test"
local Hosts = require "lib.systemd_hosts"
local wait_healthy = require "lib.wait_healthy"

local PARTS = { "10.0.0.100", "srv.mount", "nginx.service" }

t.it("bundled:service runs a group on one host", function()
  local hosts <close> = Hosts.new { scripts = { "bundled:service" }, config = { services = {
    { name = "web", addresses = { { address = PARTS[1] .. "/24", interface = "eth0" } },
      units = { PARTS[2], PARTS[3] }, prefer = { "n1", "n2" } } } } }
  hosts.stop_ms["nginx.service"] = 1500
  hosts.c:start()
  -- The model cannot tell that a host without power has lost its parts, but their lifetimes end anyway.
  hosts.c:explore { for_ms = 10000, exclude = { "move" } } -- A move overrides the preference.
  hosts:wait_running(1, PARTS, 30000)
  hosts.c:run_for(10000)
  hosts:wait_running(1, PARTS, 10000)
  wait_healthy(hosts.c, 30000)
end, { modes = { "sim" }, timeout_ms = 120000 })
