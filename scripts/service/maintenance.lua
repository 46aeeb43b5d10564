-- Carries out `moonkeeper services unmanage` and `manage`. An unmanaged group is exclusive without a lease:
--
--   pin      The holder commits the pin (service.orders), and makes the locks of the parts permanent.
--   detach   It creates a local file, removes the lifetimes of the parts, and marks the pin as complete.
--   attach   It gives the parts lifetimes again (service.holder), and removes the file.
--   unpin    It deletes the pin, and returns the locks to its lease.
--
-- A part thus lacks a lifetime only while the pin exists, unless an operator uses --force. The file tells a
-- node that starts without a quorum that the parts are not leftovers. Unless noted, functions return a true
-- value, or nil and a message.
local mk = require "moonkeeper"
local interface = require "service.interface"
local keys = require "moonkeeper.singleton.keys"
local names = require "moonkeeper.names"
local orders = require "service.orders"
local parts = require "service.parts"
local systemd = require "service.systemd"

local RETRY_MS = 200
local CLAIM_MS = 5000 -- time for the pinned host to take the singleton, in addition to its health checks

local maintenance = {}

local me = mk.info().id

-- ---- the pin and the file ------------------------------------------------------------------------

-- Replaces or deletes the pin together with the locks, unless the orders or the holder have changed. Without
-- `held`, the singleton must be vacant. Returns true once the view has the change, and false after a pause.
local function commit(group, held, pin)
  local old, compare = orders.get_pin(group), orders.compare(group)
  local locks = held and parts.list_locks(group) or {}
  local ops = { { op = pin and "set" or "delete", key = orders.pin_key(group), value = pin } }
  table.insert(compare,
    { key = keys.path(group.singleton.name, "holder"), version = held and held.token or 0 })
  for key in pairs(old and old.locks or {}) do
    if not locks[key] then table.insert(ops, { op = "delete", key = key }) end
  end
  for key, value in pairs(locks) do
    table.insert(ops, { op = "set", key = key, value = value, lease = not pin and held.lease.id or nil })
  end
  local is_done = mk.kv.txn(ops, { compare = compare, reserve = true }) ~= nil
  orders.wait(function() return orders.get_pin(group) ~= old end, not is_done and RETRY_MS or nil)
  return is_done
end

local function pin(group, held, is_complete)
  while orders.is_unmanaged(group) do
    local record = { node = me, locks = parts.list_locks(group), is_complete = is_complete, user = me,
      app = mk.info().app, units = group.units, parts = orders.format_parts(group),
      at_ms = mk.time.wall_ms(), action = (is_complete and "detached " or "pinned ") .. group.title }
    if commit(group, held, record) then return true end
  end
end

local function remove_file(group)
  local _, err = mk.fs.remove(parts.file_name(group))
  if err and err.code ~= "not_found" then return nil, tostring(err) end
  group.is_detached = false
  return true
end

--- Sets group.is_detached from the file.
function maintenance.load(group)
  while group.is_detached == nil do
    local info, err = mk.fs.stat(parts.file_name(group))
    if info or err.code == "not_found" then group.is_detached = info ~= nil else mk.task.sleep(RETRY_MS) end
  end
end

-- ---- the holder ----------------------------------------------------------------------------------

--- Ends the maintenance, if any. The units must have a lifetime, and the addresses must be getting one.
function maintenance.unpin(group, held)
  if group.is_detached then
    for _, vip in ipairs(group.addresses) do
      while vip.expires_ms == 0 do mk.task.sleep(RETRY_MS) end
    end
    local ok, reason = remove_file(group)
    if not ok then return nil, reason end
  end
  while orders.get_pin(group) do commit(group, held, nil) end
  return true
end

--- Returns when the group has been pinned to this host on an operator's order.
function maintenance.wait_until_pinned(group, held)
  repeat
    maintenance.unpin(group, held) -- An attempt with an unknown outcome can outlast its order.
    orders.wait(function() return orders.is_unmanaged(group) or orders.get_pin(group) end)
  until pin(group, held, false)
end

--- Makes the parts of a pinned group independent of this node. After a reboot, this restores the addresses
--- and the permits.
function maintenance.detach(group, held)
  group.is_detached = true -- A write that fails may still have created the file.
  local ok, reason = mk.fs.write(parts.file_name(group),
    table.concat(names.sorted_keys(parts.list_locks(group)), "\n"))
  for _, vip in ipairs(group.addresses) do
    if ok then ok, reason = interface.assign(vip, "forever") end
  end
  if ok and group.user then ok, reason = systemd.detach(group) end
  if not ok then return nil, tostring(reason) end
  pin(group, held, true)
  return true
end

-- ---- without a holder ----------------------------------------------------------------------------

-- Stops the detached parts. A node that is catching up must not do that because of an obsolete order.
local function evict(group)
  for _, known in ipairs(orders.compare(group)) do
    local _, version_or_error = mk.kv.get(known.key)
    if (version_or_error or 0) ~= known.version then return end
  end
  if group.singleton:held() then return end
  group.is_evicting = true
  local ok = not group.user or parts.stop_units(group, group.states)
  for _, vip in ipairs(group.addresses) do ok = ok and interface.remove(vip) end
  if ok then remove_file(group) end
  group.is_evicting = false
end

--- Runs forever. Ends the maintenance if the pinned host cannot take the singleton, or the end was forced.
--- The group must have been inspected, and the orders loaded.
function maintenance.watch(group)
  local since_ms -- when the pinned host should have begun to take the singleton
  while true do
    local is_own = orders.is_pinned_here(group)
    local is_due = is_own and not orders.is_unmanaged(group) and not group.singleton:held()
      and not orders.has_other_parts(group)
    since_ms = is_due and (since_ms or mk.time.now_ms())
    local is_late = is_due and mk.time.now_ms() - since_ms >= CLAIM_MS + group.rise * group.interval_ms
    if group.is_detached then
      if is_late or not is_own then evict(group) end
    elseif is_late or orders.get_pin(group) and orders.get(group).is_forced then
      commit(group, nil, nil)
    end
    orders.update_idle(group)
    orders.wait(function() return since_ms or group.is_detached or orders.get_pin(group) end)
    mk.task.sleep(RETRY_MS)
  end
end

return maintenance
