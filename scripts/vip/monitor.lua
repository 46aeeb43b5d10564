-- Reports health problems and metrics for the virtual IP addresses on this node. Unassigned addresses, errors
-- on the holder and failures to remove an address are reported by mk.singleton.
local mk = require "moonkeeper"

local INTERVAL_MS = 1000

local monitor = {}

local watched = {} -- metrics by address

local function find_unknown_node(vip, members)
  for _, id in ipairs(vip.prefer) do
    if not members[id] then return id end
  end
end

local function find_problem(vip, members)
  local is_healthy, reason = vip.singleton:is_healthy()
  local unknown = find_unknown_node(vip, members)
  if vip.singleton:held() and vip.announce_error then
    return { cause = ("cannot announce %s: %s"):format(vip.ip, vip.announce_error),
      remedy = "Grant CAP_NET_RAW and AF_PACKET to the node, as in conf/systemd/vip.conf" }
  elseif not is_healthy then
    return { severity = "warning", after_ms = vip.startup_ms,
      cause = ("this node cannot hold %s: %s"):format(vip.ip, reason),
      remedy = "Repair the service or the interface; under systemd, install conf/systemd/vip.conf" }
  elseif unknown then
    return { severity = "warning", cause = ("%s prefers %s, which is not a member"):format(vip.ip, unknown),
      remedy = "Use the IDs from moonkeeper members in the prefer setting" }
  end
end

local function check()
  local list, members, problems = mk.cluster.members(), {}, {}
  if not list then return nil end
  for _, member in ipairs(list) do members[member.id] = true end
  for vip, metrics in pairs(watched) do
    metrics.held:set(vip.singleton:held() and mk.time.now_ms() < vip.expires_ms and 1 or 0)
    metrics.healthy:set(vip.singleton:is_healthy() and 1 or 0)
    problems[vip.ip] = find_problem(vip, members)
  end
  return problems
end

function monitor.add(vip)
  local labels = { address = vip.ip }
  watched[vip] = {
    held = mk.metrics.gauge("vip_held", labels, { help = "Whether this node has the address." }),
    healthy = mk.metrics.gauge("vip_healthy", labels,
      { help = "Whether the health checks for this address pass on this node." }),
    assignments = mk.metrics.counter("vip_assignments_total", labels,
      { help = "Number of times that this node added the address." }),
  }
end

function monitor.count_assignment(vip) watched[vip].assignments:add(1) end

function monitor.remove(vip)
  for _, metric in pairs(watched[vip]) do metric:remove() end
  watched[vip] = nil
end

function monitor.start() mk.health.monitor(check, { interval_ms = INTERVAL_MS }) end

return monitor
