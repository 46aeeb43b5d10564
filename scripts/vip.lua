-- vip: assigns each virtual IP address to at most one healthy node. See scripts/README.md for settings
-- and guarantees.
--
-- Each address is a singleton. Two independent mechanisms withdraw it before the lease expires: a cleanup
-- command, which runs even if the node is killed or stopped, and the address's lifetime in the kernel,
-- which does not depend on any running process.
--
--   vip.address     parsing of IPv4 and IPv6 addresses
--   vip.check       health check that decides whether this node can hold an address
--   vip.interface   commands that change and announce addresses
--   vip.monitor     health problems and metrics
local mk = require "moonkeeper"
local core = require "moonkeeper.core"
local address = require "vip.address"
local check = require "vip.check"
local interface = require "vip.interface"
local monitor = require "vip.monitor"

local RENEW_MS = 500
-- The kernel removes an expired address up to 1.1 s late, and `ip` takes time to start. Rounding the lifetime
-- down to whole seconds adds a further margin of up to one second.
local LATENESS_MS = 1200
-- The address lifetime is extended for the last time when this much usable lease time remains.
local LAST_SECOND_MS = 1100
local ANNOUNCE_MIN_MS, ANNOUNCE_MAX_MS = 1000, 60000

local function find_duplicate(entries)
  local first = {}
  for i, entry in ipairs(entries) do
    local ip = address.parse(entry.address).ip
    if first[ip] then return ("elements %d and %d both have the address %s"):format(first[ip], i, ip) end
    first[ip] = i
  end
end

mk.config.declare {
  addresses = { type = "table", required = true, min = 1, max = 32, check = find_duplicate, items = {
    type = "table", fields = mk.job.fields({
      address = { type = "string", required = true, check = address.find_error },
      interface = { type = "string", required = true, min = 1, max = 15, format = "name" },
      prefer = { type = "table", unique = true, items = { type = "string", min = 1 } },
      check = check.rule,
      interval_ms = { type = "integer", min = 100, default = 1000 },
      rise = { type = "integer", min = 1, default = 2 },
      fall = { type = "integer", min = 1, default = 2 },
      ttl_ms = { type = "integer", min = 4000, max = 600000, default = 5000 },
    }, { "nodes", "labels" }),
  } },
}

-- Repeats the announcement at increasing intervals, because neighboring hosts may miss an announcement.
local function announce(vip)
  local wait_ms = ANNOUNCE_MIN_MS
  while true do
    vip.announce_error = select(2, interface.announce(vip))
    if vip.announce_error then wait_ms = ANNOUNCE_MIN_MS end
    mk.task.sleep(wait_ms)
    wait_ms = math.min(2 * wait_ms, ANNOUNCE_MAX_MS)
  end
end

-- Updates the address lifetime after each lease renewal. The lifetime is rounded down to whole seconds, so it
-- can end before the usable lease time does. If renewals stop, a final update extends it to cover most of the
-- difference.
local function hold(vip, held)
  core.set_urgent(core.current(), true) -- Like the renewal, the update must not wait for long computations.
  vip.expires_ms, vip.announce_error = 0, nil -- These fields are meaningful only while the lease is held.
  interface.defer_removal(vip)
  local announcer
  while held:valid() do
    local now_ms, usable_ms = mk.time.now_ms(), held:remaining_ms() - LATENESS_MS
    local seconds = usable_ms // 1000
    if seconds > 0 then
      assert(interface.assign(vip, seconds))
      if mk.time.now_ms() >= vip.expires_ms then -- The address was just added, or restored after it expired.
        if announcer then announcer:cancel() end
        announcer = mk.task.spawn(announce, vip)
        monitor.count_assignment(vip)
        mk.log.info("vip: address assigned", { address = vip.cidr, interface = vip.interface })
      end
      vip.expires_ms = now_ms + 1000 * seconds
    end
    local extend_ms = now_ms + usable_ms - LAST_SECOND_MS
    held.lease:wait_renewal(extend_ms > now_ms and math.max(0, extend_ms - mk.time.now_ms()) or nil)
  end
end

local function start(entry)
  local vip = address.parse(entry.address)
  vip.interface, vip.prefer, vip.expires_ms = entry.interface, entry.prefer or {}, 0
  vip.startup_ms = (entry.rise + 1) * entry.interval_ms
  vip.singleton = mk.singleton("vip/" .. vip.ip, function(held) hold(vip, held) end, {
    check = check.new(vip, entry.check), interval_ms = entry.interval_ms,
    rise = entry.rise, fall = entry.fall, prefer = entry.prefer, nodes = entry.nodes, labels = entry.labels,
    ttl_ms = entry.ttl_ms, grace_ms = 0, renew_ms = RENEW_MS,
  })
  monitor.add(vip)
  return vip
end

local function stop(vip, is_removed)
  vip.singleton:stop { will_restart = not is_removed }
  monitor.remove(vip)
end

monitor.start()
mk.config.reconcile("addresses", { key = "address", start = start, stop = stop })
