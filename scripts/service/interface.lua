-- Commands that inspect and change a network interface. `vip` is a result of address.parse with the
-- additional fields `interface` and `user`, the account that runs the commands (nil: the node's
-- own). Unless noted, functions return a true value, or nil and a message.
--
-- An address can have a *lifetime*, after which the kernel removes it. `ip` calls such an address
-- "dynamic".
local mk = require "moonkeeper"
local coprocess = require "service.coprocess"
local run = require "service.command"

local TIMEOUT_MS = 2000
local SUBSCRIBE_MS = 1000 -- time after which `ip monitor` is assumed to report all changes
local LINK_CACHE_MS = 30000

local interface = {}

local links_up -- by interface, when it was seen to be up; nil unless changes are being monitored

-- A command that `has_lifetime` is not repeated after a pause, because the lifetime is out of date.
local function run_ip(argv, user, has_lifetime)
  local opts = { timeout_ms = TIMEOUT_MS, user = user, is_repeatable = not has_lifetime }
  return run("`" .. table.concat(argv, " ") .. "`", argv, opts)
end

-- Returns the command that removes the address. Unlike `ip address delete`, it succeeds if the
-- address is absent. `filter` is an optional keyword of `ip` that the address must match.
local function build_removal(vip, filter)
  return { "ip", "address", "flush", "dev", vip.interface, "to", vip.ip, filter }
end

-- Registers the removal of the address as a cleanup command, which spares an address without a
-- lifetime. Raises an error on failure.
function interface.defer_removal(vip, timeout_ms)
  mk.exec.defer(build_removal(vip, "dynamic"), { timeout_ms = timeout_ms, user = vip.user })
end

-- Returns the address's line in `ip address`, which is empty if the address is not configured.
function interface.describe_address(vip)
  return run_ip { "ip", "-oneline", "address", "show", "dev", vip.interface, "to", vip.ip }
end

function interface.remove(vip)
  return run_ip(build_removal(vip), vip.user)
end

local function build_assignment(vip, seconds)
  local lifetime = tostring(seconds)
  local argv = { "ip", "address", "replace", vip.cidr, "dev", vip.interface, "valid_lft", lifetime }
  -- Without these IPv6 options, the node's own connections could use the address as their source,
  -- duplicate address detection would delay a failover, and the host's route to the subnet would
  -- expire with the address.
  local options = vip.is_ipv6 and { "preferred_lft", "0", "nodad", "noprefixroute" }
    or { "preferred_lft", lifetime }
  return table.move(options, 1, #options, #argv + 1, argv)
end

-- Adds the address or resets its lifetime, which may be "forever". Returns as service.command does.
function interface.assign(vip, seconds)
  return run_ip(build_assignment(vip, seconds), vip.user, seconds ~= "forever")
end

-- Returns a function like assign() that uses a service.coprocess. `ip` exits if a command fails, so
-- the output of a second command confirms the first.
function interface.new_assigner(user)
  local batch = coprocess({ "ip", "-brief", "-batch", "-" }, user)
  return function(vip, seconds)
    local command = table.concat(build_assignment(vip, seconds), " ", 2) -- without the leading "ip"
    return batch:ask(command .. "\nlink show dev lo\n")
  end
end

-- Adds the address as it was before moonkeeper managed it.
function interface.restore(vip)
  return run_ip({ "ip", "address", "replace", vip.static_cidr, "dev", vip.interface }, vip.user)
end

-- Sends a gratuitous ARP request or an unsolicited neighbor advertisement.
function interface.announce(vip)
  return run(
    "`moonkeeper announce`",
    { "sh", "-c", 'exec "$MOONKEEPER_PROGRAM" announce "$0" "$1"', vip.ip, vip.interface },
    { timeout_ms = TIMEOUT_MS, user = vip.user, env = { SERVICE_SCRIPT = "announce" } }
  )
end

-- Verifies that the account may configure the interface, by requesting an empty change.
function interface.check_permission(vip, user)
  return run_ip({ "ip", "link", "set", "dev", vip.interface }, user)
end

-- Verifies that the interface is up and has a carrier. If it exists but has none, the third result
-- is true.
function interface.check_link(vip)
  -- Without monitoring, the result goes into a table that is discarded.
  local cache = links_up or {}
  local now_ms = mk.time.now_ms()
  if cache[vip.interface] and now_ms - cache[vip.interface] < LINK_CACHE_MS then
    return true
  end
  local link, err = run_ip { "ip", "-oneline", "link", "show", "dev", vip.interface }
  if not link then
    return nil, err
  end
  if not link:find "[<,]LOWER_UP[,>]" then
    return nil, ("the link of %s is down"):format(mk.unstable.config.conceal(vip.interface)), true
  end
  cache[vip.interface] = now_ms
  return true
end

-- Returns how often the interface has gained or lost its carrier, or nil if that is unknown.
function interface.count_carrier_changes(vip)
  local link = run_ip { "ip", "-json", "-stats", "-stats", "link", "show", "dev", vip.interface }
  return link and tonumber(link:match '"carrier_changes":(%d+)')
end

-- Runs forever, and lets check_link() reuse its result until any link changes. The cache is
-- replaced instead of cleared, which also discards the result of a check in progress.
function interface.monitor_links()
  while true do
    local process = mk.exec.spawn(
      { "ip", "-oneline", "monitor", "link" },
      { stdout = "capture", stderr = "drop", stop_signal = "KILL" }
    )
    if process and not process:wait(SUBSCRIBE_MS) then
      repeat -- Each line of output reports a change of some link.
        links_up = {}
      until not process:read_line()
      links_up = nil
      process:stop()
    end
    mk.task.sleep(LINK_CACHE_MS)
  end
end

return interface
