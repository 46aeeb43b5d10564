-- Decides whether the holder of a group with units stays while an interface has no carrier.
--
-- A lost carrier fails the health check of any node. Stopping the units is expensive, however, and
-- helps only if another host can take over. The holder therefore stays unless it has renewed its
-- lease since the loss, and a standby has a carrier. If the loss has also cut it off, its parts
-- expire, as in a partition.
local mk = require "moonkeeper"
local interface = require "service.interface"
local orders = require "service.orders"
local parts = require "service.parts"

local ASK_MS = 250
local RENEWAL_WAIT_MS = 1000 -- time for a connected holder to renew its lease

---@class service.CarrierLoss
---@field since_ms number When this node first noticed it.
---@field reason string
---@field changes integer? The interface's count of carrier changes.

local carrier = {}

local me = mk.info().id
local TOPIC = "service.carrier/" .. mk.info().app

-- Returns why an interface is unusable, or nil. If only carriers are missing, also returns an
-- address without one.
local function find_link_error(group)
  local checked = {}
  local lost_reason, lost_vip
  for _, vip in ipairs(group.addresses) do
    if not checked[vip.interface] then
      local _, reason, lacks_carrier = interface.check_link(vip)
      if reason and not lacks_carrier then
        return reason
      elseif reason and not lost_vip then
        lost_reason, lost_vip = reason, vip
      end
    end
    checked[vip.interface] = true
  end
  return lost_reason, lost_vip
end

--- Verifies the group's interfaces, and updates group.carrier_loss. Returns true, or nil and a
--- message.
function carrier.check(group)
  local reason, lost_vip = find_link_error(group)
  if lost_vip then
    -- If the carrier has returned briefly since the last check, this is another loss.
    local changes = group.has_units and interface.count_carrier_changes(lost_vip)
    if not group.carrier_loss or group.carrier_loss.changes ~= changes then
      group.carrier_loss = { since_ms = mk.time.now_ms(), reason = reason, changes = changes }
    end
  elseif group.carrier_loss then
    group.carrier_loss = nil
    group.carrier_loss_ended:set()
  end
  if reason then
    return nil, reason
  end
  return true
end

-- Returns true if the lease has been renewed after since_ms. Waits briefly for such a renewal.
local function has_renewed_since(lease, since_ms)
  while mk.unstable.lease.renewed_ms(lease) <= since_ms do
    if not mk.unstable.lease.wait_renewal(lease, RENEWAL_WAIT_MS) then
      return false
    end
  end
  return true
end

-- Returns true if another node is eligible and has a carrier. The latest health check of a node may
-- predate a loss that has hit all hosts, so each is asked to look at its links now.
local function has_standby(group)
  local is_found = false
  parts.for_each_host(function(node)
    if node == me then
      return
    end
    local is_ready = mk.cluster.call(node, TOPIC, group.name, ASK_MS)
    is_found = is_found or is_ready == true
  end)
  return is_found
end

--- Returns true if the holder stays although its latest health check has failed.
function carrier.may_stay(group, held)
  local loss = group.carrier_loss
  if not loss or group.may_be_detached then
    return false
  end
  if orders.find_obstacle(group) or group.obstacle then -- The check would fail with a carrier too.
    return false
  end
  if not has_renewed_since(held.lease, loss.since_ms) or not has_standby(group) then
    return true
  end
  -- The renewal and the standby's answer may have arrived only because the carrier has returned
  -- meanwhile. The holder therefore leaves only if the same loss still lasts.
  carrier.check(group)
  return group.carrier_loss ~= loss
end

--- Answers the holders that look for a standby. find_group(name) returns one of this node's groups,
--- or nil.
function carrier.listen(find_group)
  mk.cluster.handle(TOPIC, function(name)
    local group = find_group(name)
    if not group or not mk.unstable.singleton.state(group.singleton).is_eligible then
      return false
    end
    return find_link_error(group) == nil
  end)
end

return carrier
