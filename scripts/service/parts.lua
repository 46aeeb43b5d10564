-- Keeps each part of a group, an address or a unit, on one host. The singleton makes the group
-- exclusive, which leaves two cases:
--
--   * A part can belong to two groups while a new configuration is rolled out. The holder therefore
--     also locks each part.
--   * A part can be a *leftover*, which has survived a crash or has run since before the
--     deployment. Each node stops its leftovers, and the holder of a new group waits until the
--     units among them have stopped.
--
-- The parts of an unmanaged group are not leftovers, nor are the parts of a group that this node
-- has kept (see service.holder). Unless noted, functions return a true value, or nil and a message.
--
-- service.group and service.maintenance define the other terms.
local mk = require "moonkeeper"
local interface = require "service.interface"
local orders = require "service.orders"
local systemd = require "service.systemd"

local RETRY_MIN_MS = 50
local RETRY_MAX_MS = 1000
local READ_MS = 200 -- time limit of a local read of a lock
local UNLOCK_POLL_MS = 100
local ASK_MS = 250 -- time limit of an inquiry about the leftovers of another node
local ASK_INTERVAL_MS = 100
local TIMEOUTS_MAX = 4 -- unanswered inquiries after which a node that has never answered is ignored
local OBSERVE_MS = 2000 -- interval at which units are observed while they stop
local ROLLOUT_MS = 10000 -- time for a rollout to reach the other nodes

local parts = { UNIT_LOCKS = "lock/singleton/unit/" } -- The quorum guard waits for these keys.

local me = mk.info().id
local TOPIC = "service.leftovers/" .. mk.info().app

--- Returns true if the list `units` has all elements of the list `wanted`.
function parts.covers(units, wanted)
  local listed = {}
  for _, unit in ipairs(units) do
    listed[unit] = true
  end
  for _, unit in ipairs(wanted) do
    if not listed[unit] then
      return false
    end
  end
  return true
end

function parts.has_unit(units, unit)
  return parts.covers(units, { unit })
end

-- ---- locks --------------------------------------------------------------------------------------

-- The key of an address is the holder key of its singleton in bundled:vip, so its value is the
-- node's ID.
local function address_key(vip)
  return ("lock/singleton/vip/%s/holder"):format(vip.ip)
end

local function unit_key(unit)
  return parts.UNIT_LOCKS .. unit .. "/owner"
end

local has_read_any_lock = false -- whether may_be_owner() has ever succeeded in reading a lock

-- Returns true if the lock has this owner, or if that cannot be ruled out because the read fails. A
-- read that times out is repeated while there is a leader. A node that has never had a quorum
-- cannot answer even a local read, but it holds no lock either, so a failure counts only after some
-- read has succeeded.
local function may_be_owner(key, owner)
  repeat
    local value, err = mk.kv.get(key, { read = "local", timeout_ms = READ_MS })
    if not err then
      has_read_any_lock = true
      return value == owner
    end
  until err.code ~= "timeout" or not mk.raft.status().leader_id
  return has_read_any_lock
end

--- Returns the values of the group's locks by key.
function parts.list_locks(group)
  local locks = {}
  for _, vip in ipairs(group.addresses) do
    locks[address_key(vip)] = me
  end
  for _, unit in ipairs(group.units) do
    locks[unit_key(unit)] = mk.unstable.job.process_id()
  end
  return locks
end

--- Returns the name of the local file that lists the locks of a detached group, one per line.
function parts.file_name(group)
  return ("service-%s.unmanaged"):format(group.name)
end

-- Returns true if the file of a detached group lists a part of this group, or may have before it
-- was damaged.
local function may_list_part(file, group)
  local text, err = mk.unstable.checked_file.read(file)
  if err then
    return err.code == "corrupt"
  end
  for key in text:gmatch "%S+" do
    if parts.list_locks(group)[key] then
      return true
    end
  end
  return false
end

--- Returns a message if a part of the group belongs to another service that is unmanaged on this
--- host. That service may no longer be deployed, so its file counts until a quorum confirms that it
--- is obsolete.
function parts.find_unmanaged_owner(group)
  for _, file in ipairs(mk.fs.list() or {}) do
    local name = file:match "^service%-(.*)%.unmanaged$"
    if name and name ~= group.name and may_list_part(file, group) then
      local pin, err = mk.kv.get(orders.pin_key { name = name })
      if pin or err then
        return "one of its parts belongs to the unmanaged service " .. name
      end
    end
  end
end

--- Returns true if the group is waiting to start again on this host after a failed unmount.
function parts.is_kept(group)
  return mk.unstable.singleton.state(group.singleton).is_kept
end

--- Returns the services that any host has kept, by name. `remains` lists the mounts of each.
function parts.list_kept()
  return mk.unstable.singleton.list_kept "service/"
end

-- Returns true if a unit of the group is a mount for which another service is kept. Such a mount
-- has no lock, but is in use until that service resumes, or until its lease unit has retried the
-- unmount.
local function has_kept_mount(group)
  if not group.has_units or parts.is_kept(group) then
    return false
  end
  for _, kept in pairs(parts.list_kept()) do
    for _, mount in ipairs(kept.remains) do
      if parts.has_unit(group.units, mount) then
        return true
      end
    end
  end
  return false
end

-- Tries once to take all locks. Returns the results of mk.kv.txn, which reports a conflict if a
-- lock is in use or the orders have changed.
local function try_lock(group, held, locks)
  local ops = {}
  local compare = orders.compare(group)
  local pin = orders.get_pin(group)
  for key, value in pairs(locks) do
    local op = { op = "set", key = key, value = value }
    local is_pinned = pin and pin.locks[key]
    if not is_pinned then
      op.lease = held.lease.id
      table.insert(compare, { key = key, version = 0 })
    end
    table.insert(ops, op)
  end
  return mk.kv.txn(ops, { compare = compare, reserve = true })
end

--- Locks all parts under the singleton's lease, except the parts pinned to this host, and calls
--- on_wait() whenever one is in use. Returns false if the lease must be given up, because the
--- outcome is unknown, a mount has just been kept, or the group is unmanaged elsewhere.
function parts.lock(group, held, on_wait)
  local locks = parts.list_locks(group)
  if locks[held.key] then
    return true -- In bundled:vip, the key of the singleton is already the lock of the only part.
  end
  for failures = 1, math.maxinteger do
    while has_kept_mount(group) do
      on_wait()
      mk.task.sleep(RETRY_MAX_MS)
    end
    if orders.find_obstacle(group) then
      return false
    end
    local locked, err = try_lock(group, held, locks)
    if locked then
      return not has_kept_mount(group) -- The previous owner may just have kept it.
    end
    if err.code ~= "conflict" then
      return false
    end
    on_wait()
    mk.task.sleep(mk.unstable.job.backoff_ms(RETRY_MIN_MS, RETRY_MAX_MS, failures))
  end
end

--- Returns a unit of the group that is locked by this node process, or nil.
function parts.find_locked_unit(group)
  for _, unit in ipairs(group.units) do
    if may_be_owner(unit_key(unit), mk.unstable.job.process_id()) then
      return unit
    end
  end
end

--- Waits until no node has locked the part.
---@param part { unit: string?, vip: service.Vip? } Exactly one of the fields is set.
function parts.wait_unlocked(part, timeout_ms)
  local until_ms = mk.time.now_ms() + timeout_ms
  local key = part.vip and address_key(part.vip) or unit_key(part.unit)
  repeat
    local owner, err = mk.kv.get(key)
    if owner == nil and not err then
      return true
    end
    mk.task.sleep(UNLOCK_POLL_MS)
  until mk.time.now_ms() >= until_ms
  return nil, "another node may still be running it"
end

-- ---- leftovers ----------------------------------------------------------------------------------

--- Removes an address from this host, unless another app on this node is maintaining it. Sets
--- vip.static_cidr if it had no lifetime.
function parts.remove_stale_address(vip, group)
  if group.may_be_detached then
    return true
  end
  local description, err = interface.describe_address(vip)
  if not description then
    return nil, err
  end
  if description == "" then
    return true -- The host does not have the address.
  end
  local has_lifetime = description:find " dynamic "
  -- The lock may belong to a previous process, but then the address's lifetime is about to end.
  if has_lifetime and may_be_owner(address_key(vip), me) then
    return true
  end
  local conflict = parts.find_unmanaged_owner(group)
  if conflict then
    return nil, conflict
  end
  mk.log.warn(
    group.kind.name .. ": removing a stale address",
    { address = vip.ip, interface = vip.interface }
  )
  if not has_lifetime then
    vip.static_cidr = description:match "inet6? (%S+)"
  end
  return interface.remove(vip)
end

-- Returns true if one of the units or the lease unit is running. `states` is a result of
-- systemd.observe().
local function is_any_running(states)
  for _, state in ipairs(states) do
    if systemd.is_running(state) then
      return true
    end
  end
  return systemd.is_running(states.lease)
end

-- Returns a true value if systemd.stop() has succeeded. The next holder may be waiting, so a
-- command that hangs is canceled once the units have stopped.
local function stop_gracefully(group)
  local stop = mk.task.spawn(systemd.stop, group, group.stop_ms)
  local observer = mk.task.spawn(function()
    repeat
      mk.task.sleep(OBSERVE_MS)
      local states = systemd.observe(group)
    until states and not is_any_running(states)
    stop:cancel "the units have stopped"
  end)
  stop:wait()
  observer:cancel()
  return stop:join()
end

--- Stops units that run without a lease, and kills them after stop_ms if their `states` are known.
function parts.stop_units(group, states)
  if stop_gracefully(group) then
    return true
  end
  if states then
    systemd.kill(group, states)
  end
  return systemd.stop(group, systemd.KILL_MS) -- also ends the lease unit, and verifies the result
end

--- Stops the group's units on this host, unless they are unmanaged or kept here. Fails if they
--- belong to another service on this node.
function parts.stop_leftover_units(group)
  if group.may_be_detached or parts.is_kept(group) then
    return true
  end
  if not orders.is_pinned_here(group) then -- With a pin, the locks are this group's own.
    local locked = parts.find_locked_unit(group)
    if locked then
      return nil, locked .. " belongs to another service on this node"
    end
  end
  local conflict = parts.find_unmanaged_owner(group)
  if conflict then
    return nil, conflict
  end
  local states, err = systemd.observe(group)
  if not states then
    return nil, err
  end
  if not is_any_running(states) then
    return true
  end
  mk.log.warn("service: stopping leftover units", { service = group.name })
  return parts.stop_units(group, states)
end

-- ---- waiting for the leftovers of other nodes ---------------------------------------------------

--- Answers the holders that wait for this node's leftovers. find_group(name) returns one of this
--- node's groups, or nil. The answer is "unknown" if there is no such group, "stopping" while the
--- holder must wait, and then the units that this node has tried to stop. They lack a new unit
--- until the rollout arrives here.
function parts.listen(find_group)
  mk.cluster.handle(TOPIC, function(name)
    local group = find_group(name)
    if not group or group.is_stopped then
      return "unknown"
    end
    -- A node that cannot read its files stops nothing, so the holder has no reason to wait.
    if group.inspected.is_set or group.is_unreadable then
      return group.units
    end
    return "stopping"
  end)
end

local function age_ms(group)
  return mk.time.now_ms() - group.created_ms
end

--- Returns true if some nodes may not have seen the group yet.
function parts.is_rolling_out(group)
  return age_ms(group) < ROLLOUT_MS
end

-- Returns true until every node has had the time to see the group, and to stop or kill its
-- leftovers.
local function may_have_leftovers(group)
  return age_ms(group) < ROLLOUT_MS + group.stop_ms + systemd.KILL_MS
end

-- Returns true if the answer comes from a node whose settings lack the group or one of its units.
local function lacks_units(answer, group)
  if type(answer) == "table" then
    return not parts.covers(answer, group.units)
  end
  return answer == "unknown"
end

-- Waits while the node is stopping its leftovers, or is about to get the version that makes it do
-- so.
-- The wait ends in any case once may_have_leftovers() is false.
--
--   Answer                      The wait continues
--   "stopping"                  always
--   lacks the group or a unit   during a trial
--   the app is not running      during a trial, until the group is ROLLOUT_MS old
--   a timeout                   if the node has ever said "stopping", or else until TIMEOUTS_MAX
--   all units, or other errors  never
local function wait_for_node(node, group)
  local has_said_stopping = false
  local timeouts = 0
  while may_have_leftovers(group) do
    local answer, err = mk.cluster.call(node, TOPIC, group.name, ASK_MS)
    if answer == "stopping" then
      has_said_stopping = true
    elseif lacks_units(answer, group) then
      if not mk.health.trial() then
        return
      end
    elseif err and err.code == "not_found" then -- The node does not run the app.
      if not parts.is_rolling_out(group) or not mk.health.trial() then
        return
      end
    elseif err and err.code == "timeout" then
      timeouts = timeouts + 1
      if not has_said_stopping and timeouts >= TIMEOUTS_MAX then
        return
      end
    else
      return
    end
    mk.task.sleep(ASK_INTERVAL_MS)
  end
end

local function is_available_host(member, includes_offline)
  if member.id == me then
    return true
  end
  return (member.online or includes_offline) and not mk.unstable.job.is_witness(member.id)
end

--- Calls fn(id) concurrently for this node and the online members, except witnesses, which lack the
--- app.
---@param includes_offline boolean? Whether to call fn for the offline members too.
function parts.for_each_host(fn, includes_offline)
  -- math.huge is the limit on concurrent calls.
  mk.task.map(mk.cluster.members() or {}, math.huge, function(member)
    if is_available_host(member, includes_offline) then
      fn(member.id)
    end
  end)
end

--- Waits until the other reachable nodes have tried to stop their leftover units, if the group is
--- new.
--- During a trial, that includes the nodes that do not have the group yet.
function parts.wait_for_leftovers(group)
  -- When all nodes start together, one can be stopping its leftovers before it counts as online.
  -- Later, asking an offline node would only delay the failover from it.
  local includes_offline = parts.is_rolling_out(group)
  parts.for_each_host(function(node)
    if node ~= me then
      wait_for_node(node, group)
    end
  end, includes_offline)
end

return parts
