-- No part of a service ever runs on two hosts, and it returns to the preferred node after the
-- faults.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local Hosts = require "lib.systemd_hosts"
local RELOCATING_FAULTS = require "lib.relocating_faults"
local wait_healthy = require "lib.wait_healthy"

local PARTS = { "10.0.0.100", "srv.mount", "nginx.service" }

local function start()
  local hosts = Hosts.new {
    scripts = { "bundled:service" },
    config = {
      services = {
        {
          name = "web",
          addresses = { { address = PARTS[1] .. "/24", interface = "eth0" } },
          units = { PARTS[2], PARTS[3] },
          prefer = { "n1", "n2" },
        },
      },
    },
  }
  hosts.stop_ms["nginx.service"] = 1500
  hosts.c:start()
  return hosts
end

t.it("bundled:service runs a group on one host", function()
  local hosts <close> = start()
  -- The model cannot tell that a host without power has lost its parts, but their lifetimes end
  -- anyway.
  hosts.c:explore { for_ms = 10000, exclude = RELOCATING_FAULTS, runs = 320 }
  hosts:wait_running(1, PARTS, 30000)
  hosts.c:run_for(10000)
  hosts:wait_running(1, PARTS, 10000)
  wait_healthy(hosts.c, 30000)
end, { modes = { "sim" }, timeout_ms = 120000 })

t.it("bundled:service stays exclusive while its programs fail", function()
  local hosts <close> = start()
  hosts.c:explore { for_ms = 10000, runs = 160 }
  hosts.c:run_until(function()
    return hosts.net:find(PARTS[3])
  end, 90000, "the service runs")
  for _, part in ipairs(PARTS) do
    hosts.net:count_periods(part)
  end
end, { modes = { "sim" }, timeout_ms = 120000 })

t.it("bundled:service stays exclusive while it becomes unmanaged and managed again", function()
  local hosts <close> = start()
  local c = hosts.c
  hosts:wait_running(1, PARTS, 30000)
  local operator = mk.task.spawn(function()
    for _, record in ipairs { { state = "unmanaged" }, {} } do
      repeat
        c:run_for(1500)
      until hosts:order("web", record)
    end
  end)
  c:explore { for_ms = 4000, runs = 96 }
  operator:join()
  c:run_for(15000)
  c:run_until(function()
    local period = hosts.net:find(PARTS[3])
    return period and period.until_ms < math.huge
  end, 90000, "the service is managed")
  for _, part in ipairs(PARTS) do
    hosts.net:count_periods(part)
  end
end, { modes = { "sim" }, timeout_ms = 240000 })
