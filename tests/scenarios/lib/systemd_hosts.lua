-- A cluster that runs bundled:service against the model of systemd.
local Network = require "lib.vip_network"
local Systemd = require "moonkeeper.test.hosts.systemd"
local t = require "moonkeeper.test"

local Hosts = setmetatable({}, Systemd)
Hosts.__index = Hosts

function Hosts:__close()
  self.c:close()
end

-- Writes a control record as `moonkeeper services` does.
function Hosts:order(name, record)
  return self.c:propose("kv", "set", { key = "mk.control/service/" .. name, value = record })
end

-- Waits until the node runs all of the units and addresses, and checks that none has ever run twice
-- at once.
function Hosts:wait_running(node, parts, timeout_ms)
  self.c:run_until(function()
    for _, part in ipairs(parts) do
      if not self.net:find(part, node) then
        return false
      end
    end
    return true
  end, timeout_ms, ("n%d runs %s"):format(node, table.concat(parts, ", ")))
  for _, part in ipairs(parts) do
    self.net:count_periods(part)
  end
end

-- `settings` are those of t.cluster. Systemd.attach() lists the fields that a test may change.
function Hosts.new(settings)
  local c = t.cluster(settings)
  c.poll_ms = 25 -- At the default of 1 ms, a wait for a lease costs more than its simulation.
  return setmetatable(Systemd.attach(c, Network.attach(c)), Hosts)
end

return Hosts
