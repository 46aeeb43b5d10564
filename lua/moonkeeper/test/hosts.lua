-- c:model_hosts: the public interface to the models of systemd and `ip`.
local Network = require "moonkeeper.test.hosts.network"
local Systemd = require "moonkeeper.test.hosts.systemd"

local NO_DELAY <const> = 0

-- meta/test.lua describes the methods.
local Hosts = { __name = "hosts" }
Hosts.__index = Hosts

-- Both models define the program `sh`. The later definition, from the systemd model, takes effect,
-- and passes the announcements of addresses on to the network.
function Hosts.attach(c)
  local network = Network.attach(c)
  return setmetatable({ c = c, network = network, systemd = Systemd.attach(c, network) }, Hosts)
end

-- Returns the IDs of the nodes that have an address or run a unit. A suffix such as "/24" is
-- ignored.
function Hosts:holders(name)
  return self.network:list_holders((name:gsub("/%d+$", "")))
end

function Hosts:start_unit(id, unit)
  self.systemd:start_unit(self.c:node(id).id, unit)
end

function Hosts:kill_unit(id, unit)
  self.systemd:stop_unit(self.c:node(id).id, unit, NO_DELAY)
end

function Hosts:set_broken(id, is_broken)
  self.systemd:set_host_broken(self.c:node(id).id, is_broken)
end

function Hosts:set_link(id, is_up)
  self.network:set_links_up(self.c:node(id).id, is_up)
end

return Hosts
