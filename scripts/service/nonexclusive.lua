-- An address with `exclusive = false`. Its singleton keeps the holder until the cluster has ended
-- the lease, however long the node is cut off, so the address has a fixed lifetime that the holder
-- keeps renewing.
--
-- This module removes the address. A cleanup command cannot do that, because it would also run when
-- the lease has ended but no other node has taken over.
--
-- After the end of its lease, the former holder takes three steps:
--
--   1. It keeps the address until another node holds the singleton, or it is no longer eligible
--      itself.
--   2. It removes the address.
--   3. It asks the new holder to announce the address to the neighboring hosts again.
--
-- `group` has the singleton and its only address, `vip`.
local mk = require "moonkeeper"
local interface = require "service.interface"
local parts = require "service.parts"

local LIFETIME_MS = 3000
local REFRESH_MS = 1000
local POLL_MS = 200
local ASK_MS = 250
local REQUESTS_MAX = 25 -- attempts to reach the new holder after the removal

local nonexclusive = {}

local me = mk.info().id
local TOPIC = "service.announce/" .. mk.info().app

--- Returns the lifetime of the address, a multiple of a second. It must outlast a tolerated stall,
--- during which no other node takes over.
function nonexclusive.lifetime_ms(group)
  return LIFETIME_MS + (group.stall_tolerance_ms or 0) // 1000 * 1000
end

--- Waits for the next renewal of the lease, or until the lifetime should be renewed without one.
function nonexclusive.wait(held)
  mk.unstable.lease.wait_renewal(held.lease, REFRESH_MS)
end

local function remove(vip)
  local removed, err = interface.remove(vip)
  if not removed then
    mk.log.warn("vip: the address is left to expire", { address = vip.ip, err = err })
  end
end

-- Asks the other nodes to announce the address if they are its holder. Returns true if one of them
-- is.
local function request_announcement(group)
  local is_held = false
  parts.for_each_host(function(node)
    if node ~= me and mk.cluster.call(node, TOPIC, group.name, ASK_MS) then
      is_held = true
    end
  end)
  return is_held
end

-- Returns true if the singleton has no other holder, and this node could take it again. A holder
-- that is found by asking the other nodes also announces the address.
local function poll_vacancy(group)
  local state = mk.unstable.singleton.state(group.singleton)
  local has_successor = state.holder and state.holder ~= me
  if not state.is_eligible or has_successor then
    return false
  end
  -- A node that cannot apply its log never sees the new holder, so the other nodes are asked as
  -- well.
  return not request_announcement(group)
end

-- Keeps the address after the end of the lease, for as long as this node may become the holder
-- again.
local function bridge_vacancy(group, vip)
  local lifetime_ms = nonexclusive.lifetime_ms(group)
  while poll_vacancy(group) do
    local now_ms = mk.time.now_ms()
    local is_refresh_due = vip.expires_ms - now_ms <= lifetime_ms - REFRESH_MS
    if is_refresh_due and interface.assign(vip, lifetime_ms // 1000) then
      vip.expires_ms = now_ms + lifetime_ms
    end
    mk.task.sleep(POLL_MS)
  end
end

-- Takes the three steps above. Until the removal, neighbors can still learn this host's hardware
-- address, so the last announcement must follow it.
local function withdraw(group, vip)
  bridge_vacancy(group, vip)
  remove(vip)
  for _ = 1, REQUESTS_MAX do
    if request_announcement(group) then
      return
    end
    mk.task.sleep(POLL_MS)
  end
end

--- Arranges the removal of the address when the calling task, the singleton's function, ends.
function nonexclusive.defer_removal(group, held)
  local vip = group.addresses[1]
  if group.withdrawal then -- This node is the holder again, so the address must stay.
    group.withdrawal:cancel()
  end
  -- The end of the lease kills the holder's tasks, so another task has to handle it.
  local withdrawal = mk.task.spawn_daemon(function()
    held.lease:wait_end()
    withdraw(group, vip)
  end)
  group.withdrawal = withdrawal
  -- If the holder stops while its lease is valid, as in a planned move, it removes the address at
  -- once.
  mk.task.defer(function()
    if not held:is_valid() then
      return
    end
    mk.task.scope(remove, vip)
    withdrawal:cancel()
  end)
end

--- Answers former holders. find_group(name) returns one of this node's groups, or nil.
function nonexclusive.listen(find_group)
  mk.cluster.handle(TOPIC, function(name)
    local group = find_group(name)
    if not (group and group.singleton:held()) then
      return false
    end
    group.addresses[1].is_contested:set() -- This event makes the holder announce the address.
    return true
  end)
end

return nonexclusive
