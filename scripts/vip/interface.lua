-- Commands that inspect and change a network interface. `vip` is a result of address.parse with the
-- additional field `interface`. Unless noted, functions return a true value, or nil and a message.
local mk = require "moonkeeper"
local run = require "vip.command"

local TIMEOUT_MS, REMOVAL_TIMEOUT_MS = 2000, 500

local interface = {}

local function run_ip(argv) return run("`" .. table.concat(argv, " ") .. "`", argv, TIMEOUT_MS) end

-- Unlike `ip address delete`, this command succeeds if the address is absent.
local function removal(vip) return { "ip", "address", "flush", "dev", vip.interface, "to", vip.ip } end

-- Registers the removal of the address as a cleanup command. Raises an error on failure.
function interface.defer_removal(vip) mk.exec.defer(removal(vip), { timeout_ms = REMOVAL_TIMEOUT_MS }) end

-- Removes the address if it is still configured on a node that does not hold the singleton.
function interface.remove_stale(vip)
  local found, err = run_ip { "ip", "-oneline", "address", "show", "dev", vip.interface, "to", vip.ip }
  if not found or found == "" then return found, err end
  mk.log.warn("vip: removing a stale address", { address = vip.ip, interface = vip.interface })
  return run_ip(removal(vip))
end

-- Adds the address or resets its lifetime.
function interface.assign(vip, seconds)
  local lifetime = tostring(seconds)
  local argv = { "ip", "address", "replace", vip.cidr, "dev", vip.interface, "valid_lft", lifetime }
  -- Without these IPv6 options, the node's own connections could use the address as their source, duplicate
  -- address detection would delay a failover, and the host's route to the subnet would expire with the
  -- address.
  local options = vip.is_ipv6 and { "preferred_lft", "0", "nodad", "noprefixroute" }
    or { "preferred_lft", lifetime }
  return run_ip(table.move(options, 1, #options, #argv + 1, argv))
end

-- Sends a gratuitous ARP request or an unsolicited neighbor advertisement.
function interface.announce(vip)
  return run("`moonkeeper announce`",
    { "sh", "-c", 'exec "$MOONKEEPER_PROGRAM" announce "$0" "$1"', vip.ip, vip.interface }, TIMEOUT_MS)
end

-- Verifies that this node may configure the interface, by requesting an empty change.
function interface.check_permission(vip) return run_ip { "ip", "link", "set", "dev", vip.interface } end

-- Verifies that the interface is up and has a carrier.
function interface.check_link(vip)
  local link, err = run_ip { "ip", "-oneline", "link", "show", "dev", vip.interface }
  if not link then return nil, err end
  if not link:find "[<,]LOWER_UP[,>]" then return nil, ("the link of %s is down"):format(vip.interface) end
  return true
end

return interface
