-- Reports health problems for the groups on this node. Outages, slow starts, errors on the holder,
-- unhealthy nodes and failed cleanup commands are reported by mk.singleton.
--
-- service.group and service.maintenance define the terms.
local mk = require "moonkeeper"
local guards = require "service.guards"
local orders = require "service.orders"
local parts = require "service.parts"

local INTERVAL_MS = 1000
-- A condition is reported only after it has lasted for one of these times.
local WAITING_MS = 3000
local NO_CARRIER_MS = 10000
local ANNOUNCE_RETRY_MS = 2000
local STRAY_MS = 4000 -- An observation may have seen a cleanup in progress.
local UNOBSERVED_MS = 30000 -- systemd does not answer while it reloads its configuration.

local SETTLED_MS = 20000 -- time after a release within which the units have been observed again

local monitor = {}

local watched = {} -- set of groups

local function find_holder_problem(group)
  local failed_stop = group.failed_stop
  if failed_stop and failed_stop.start_error and group.phase == "starting" then
    return {
      cause = ("%s is down, because this node can neither stop nor start it: %s; %s"):format(
        group.title,
        failed_stop.reason,
        failed_stop.start_error
      ),
      remedy = (
        "Repair the units, whose start is retried. To use another host, stop them by hand and run "
        .. "moonkeeper singletons move service/%s, or power off this host"
      ):format(group.name),
    }
  end
  if group.phase == "waiting" then
    return {
      after_ms = WAITING_MS,
      cause = ("%s cannot start, because one of its parts is in use elsewhere"):format(group.title),
      remedy = "Remove its addresses and units from the configuration of other services and of bundled:vip",
    }
  end
  -- A group with units can stay without a carrier, which add_unit_problems() reports instead.
  local stays_without_carrier = group.has_units and group.carrier_loss
  for _, vip in ipairs(group.addresses) do
    if vip.announce_error and not stays_without_carrier then
      return {
        -- An announcement also fails before a check notices a lost carrier, and afterward until the
        -- address has been restored.
        after_ms = group.has_units and group.interval_ms + ANNOUNCE_RETRY_MS or nil,
        cause = ("cannot announce %s: %s"):format(vip.ip, vip.announce_error),
        remedy = "Grant CAP_NET_RAW and AF_PACKET to the node, as in conf/systemd/vip.conf",
      }
    end
  end
end

-- Returns the group's main problem, if it has one. Problems of maintenance take precedence.
local function find_problem(group)
  local pin = orders.get_pin(group)
  if group.eviction_error and group.may_be_detached then
    return {
      cause = ("the maintenance of %s cannot end, because it has not stopped on this node: %s"):format(
        group.title,
        group.eviction_error
      ),
      remedy = "Find what keeps its units active, such as a process in a mount. The stop is retried",
    }
  elseif orders.has_other_parts(group) then
    return {
      cause = ("the parts of %s have changed while it is unmanaged"):format(group.title),
      remedy = "Restore them in the configuration: " .. tostring(pin.parts),
    }
  elseif pin then
    return {
      severity = "warning",
      cause = ("%s is unmanaged on %s, so it is not monitored and cannot fail over"):format(
        group.title,
        pin.node
      ),
      remedy = ("Run moonkeeper services manage %s; add --force if that host is off"):format(
        group.name
      ),
    }
  end
  return group.singleton:held() and find_holder_problem(group)
end

-- Returns the time after which a unit that runs on this host is reported as stray. Returns nil if
-- it may run here, because this node holds the group or has kept it (see service.holder).
local function find_stray_delay_ms(group)
  if group.singleton:held() then
    return nil
  end
  if not parts.is_kept(group) then
    return STRAY_MS
  end
  -- A group is kept by a reservation that lasts for ttl_ms. Without a leader, this node would not
  -- see it expire, and another host may have taken over.
  if not mk.raft.status().leader_id then
    return group.singleton.ttl_ms
  end
end

local function add_unit_problems(group, problems)
  local unit = group.stray_unit
  local stray_ms = unit and find_stray_delay_ms(group)
  if stray_ms then
    problems[group.name .. "/stray"] = {
      after_ms = stray_ms,
      cause = ("%s is running on this node, which does not hold %s"):format(unit, group.title),
      remedy = ("Run as root on that host: systemctl stop '%s'. If that fails, reboot the host"):format(
        unit
      ),
    }
  end
  if group.has_units and group.carrier_loss and group.singleton:held() then
    problems[group.name .. "/carrier"] = {
      after_ms = NO_CARRIER_MS,
      cause = ("%s is unreachable, because %s"):format(group.title, group.carrier_loss.reason),
      remedy = "Repair the network of this host or of a standby",
    }
  end
  if group.observe_error then
    problems[group.name .. "/unobserved"] = {
      unstable_code = "work_at_risk",
      severity = "warning",
      after_ms = UNOBSERVED_MS,
      cause = ("this node cannot monitor the units of %s: %s"):format(
        group.title,
        group.observe_error
      ),
      remedy = "Check that systemctl status works on that host",
    }
  end
  local is_observed = group.states and not group.observe_error
  if guards.error and is_observed and mk.unstable.job.allows(group) then
    problems.guards = {
      unstable_code = "work_at_risk",
      severity = "warning",
      cause = "this host cannot prevent starts of units that it does not hold: " .. guards.error,
      remedy = "Check that root can write to /etc/systemd/system and run systemctl daemon-reload",
    }
  end
end

-- Clears the problems of the last tenure's cleanup commands once they no longer matter, which is
-- when the addresses have expired and no unit is running.
local function clear_settled_cleanup(group)
  local last = group.last_held
  if not last then
    return
  end
  if mk.unstable.lease.phase(last.lease) ~= "released" then
    last.at_ms = mk.time.now_ms()
  end
  if mk.time.now_ms() - last.at_ms < SETTLED_MS or group.stray_unit or group.observe_error then
    return
  end
  mk.unstable.lease.clear_problems(last.lease)
  group.last_held = nil
end

-- Returns the problems of all groups for mk.health.monitor. Also clears the problems of old cleanup
-- commands.
local function list_problems()
  local problems = {}
  for group in pairs(watched) do
    problems[group.name] = find_problem(group)
    add_unit_problems(group, problems)
    clear_settled_cleanup(group)
  end
  return problems
end

--- Remembers the lease of a new tenure, so that the problems of its cleanup commands can be cleared
--- later.
function monitor.track_lease(group, lease)
  group.last_held = { lease = lease, at_ms = mk.time.now_ms() }
end

function monitor.add(group)
  watched[group] = true
end

function monitor.remove(group)
  watched[group] = nil
end

function monitor.start()
  mk.health.monitor(list_problems, { interval_ms = INTERVAL_MS })
end

return monitor
