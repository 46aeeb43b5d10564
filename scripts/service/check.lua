-- Decides whether this node can hold a group (see service.group). A node is eligible once prepare()
-- has succeeded, and for as long as node() does. Unless noted, functions return a true value, or
-- nil and a message.
--
-- `vip` is one of the group's addresses, and `states` has the properties of each unit from
-- `systemctl show`.
local mk = require "moonkeeper"
local address = require "service.address"
local carrier = require "service.carrier"
local interface = require "service.interface"
local orders = require "service.orders"
local parts = require "service.parts"
local probe = require "service.probe"
local run = require "service.command"
local systemd = require "service.systemd"

local ACCOUNT_TIMEOUT_MS = 5000

local check = {}

-- Verifies that the node may use the accounts of the group's checks. Without this step, a node
-- would learn that an account is not allowed only after it has taken over and started the units.
local function check_account(group)
  for _, user in ipairs(probe.list_users(group)) do
    local ok, reason = run("`true`", { "true" }, { user = user, timeout_ms = ACCOUNT_TIMEOUT_MS })
    if not ok then
      local message = "%s; run systemctl enable --now moonkeeper-runner@%s.socket"
      return nil, message:format(reason, user)
    end
  end
  return true
end

-- ---- addresses ----------------------------------------------------------------------------------

-- Fails if the virtual IP address is also a member's peer address. Such an address would be removed
-- as stale, which would disconnect the member.
local function check_members(vip)
  local members, err = mk.cluster.members()
  if not members then
    return nil, "cannot list the members: " .. tostring(err)
  end
  for _, member in ipairs(members) do
    local host = member.addr:match "^%[?(.-)%]?:%d+$" -- HOST:PORT or [HOST]:PORT
    if address.normalize(host or "") == vip.ip then
      return nil, ("%s is the peer address of %s"):format(vip.ip, member.id)
    end
  end
  return true
end

-- Sets vip.user to the account that configures the interface: the node's own if it is allowed to,
-- and otherwise root. A group with units always uses root (group.user), because only the cleanup
-- commands of one account keep their order under all failures.
local function choose_account(vip, group)
  local allowed, reason = interface.check_permission(vip, group.user)
  vip.user = group.user
  if allowed or group.has_units then
    return allowed, reason
  end
  if not interface.check_permission(vip, systemd.USER) then
    return nil, reason
  end
  vip.user = systemd.USER
  return true
end

-- ---- units --------------------------------------------------------------------------------------

--- Returns the reason why the group cannot manage its units as they are installed on this host, or
--- nil.
function check.find_unit_error(group, states)
  local listed = {}
  for _, state in ipairs(states) do
    listed[state.Id] = true
  end
  for i, state in ipairs(states) do
    if state.LoadState == "not-found" then
      return ("the unit %s does not exist"):format(group.units[i])
    end
    if state.LoadState ~= "loaded" then
      return ("the unit %s has the load state %s"):format(group.units[i], state.LoadState)
    end
    if state.Id ~= group.units[i] then -- Another group could list the unit by its other name.
      return ("%s is an alias; list %s instead"):format(group.units[i], state.Id)
    end
    if state.CanStop == "no" then
      return ("%s has RefuseManualStop=yes"):format(state.Id)
    end
    if state.Accept == "yes" then
      return ("%s has Accept=yes, so its connections would outlive the service"):format(state.Id)
    end
    -- Killing a unit such as Debian's postgresql.service would have no effect on the server.
    if state.Type == "oneshot" and state.ConsistsOf then
      for part in state.ConsistsOf:gmatch "%S+" do
        if not listed[part] then
          return ("%s only controls other units; list %s instead"):format(group.units[i], part)
        end
      end
    end
  end
end

-- Recognizes the messages with which `ip` reports that an interface does not exist.
local function is_missing_interface(reason)
  return reason:find "Cannot find device" or reason:find "does not exist"
end

--- Returns the reason why a group or an entry of the configuration does not fit this host, or nil.
--- Changes nothing. `states` is nil if the units cannot be observed.
function check.find_setup_error(entry, states)
  for _, vip in ipairs(entry.addresses or {}) do
    local _, reason = interface.check_link(vip)
    if reason and is_missing_interface(reason) then
      return reason
    end
  end
  if not states then
    return nil
  end
  local unit_error = check.find_unit_error(entry, states)
  if unit_error then
    return unit_error
  end
  local _, account_error = check_account(entry)
  return account_error
end

-- ---- the node -----------------------------------------------------------------------------------

--- Runs the steps that must succeed once before this node is eligible: it may configure the
--- interfaces, and no part of the group is active on it. Otherwise, a preferred node that cannot
--- start the group would repeatedly take it from a healthy holder.
function check.prepare(group)
  if group.has_units then
    for _, step in ipairs { parts.stop_leftover_units, systemd.check_watchdogs } do
      local ok, reason = step(group)
      if not ok then
        return nil, reason
      end
    end
  end
  for _, vip in ipairs(group.addresses) do
    for _, step in ipairs { check_members, choose_account, parts.remove_stale_address } do
      local ok, reason = step(vip, group)
      if not ok then
        return nil, reason
      end
    end
  end
  return check_account(group)
end

--- Runs the health check of the group's singleton. The singleton enforces the timeout.
function check.node(group)
  local obstacle = orders.find_obstacle(group) or group.obstacle
  if obstacle then
    return nil, obstacle
  end
  local is_up, reason = carrier.check(group)
  if not is_up then
    return nil, reason
  end
  if group.may_be_detached then -- An unmanaged group is not checked.
    return true
  end
  local is_fit, failure = probe.run_host_check(group)
  if not is_fit then
    return nil, failure
  end
  if group.has_units then -- Units run only on the holder, so service.inspection runs their check.
    return true
  end
  return probe.run(group)
end

return check
