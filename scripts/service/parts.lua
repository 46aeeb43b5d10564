-- Who may run the parts of a group. The singleton makes a group exclusive, but a part can also be left over
-- from a crash, run since before the deployment, or belong to another group while a new configuration is
-- rolled out. Unless noted, functions return a true value, or nil and a message.
local mk = require "moonkeeper"
local interface = require "service.interface"
local systemd = require "service.systemd"

local RETRY_MIN_MS, RETRY_MAX_MS = 50, 1000
local READ_MS, ASK_MS, ASK_INTERVAL_MS = 200, 250, 100
local NEW_MS = 60000 -- age of a group after which all nodes are assumed to have seen it
local ROLLOUT_MS = 10000 -- time for a rollout to reach the other nodes

local parts = {}

local me, TOPIC = mk.info().id, "service.leftovers/" .. mk.info().app

-- ---- locks ---------------------------------------------------------------------------------------

-- The key of an address is the holder key of its singleton in bundled:vip, so its value is the node's ID.
local function address_key(vip) return ("lock/singleton/vip/%s/holder"):format(vip.ip) end

local function unit_key(unit) return ("lock/singleton/unit/%s/owner"):format(unit) end

-- A node that has never had a quorum cannot answer even a local read. It holds no lock either.
local function read_owner(key) return mk.kv.get(key, { read = "local", timeout_ms = READ_MS }) end

--- Locks all parts under the singleton's lease, and calls on_wait() whenever one is in use. Returns false if
--- the outcome is unknown, in which case the lease must be given up.
function parts.lock(group, held, on_wait)
  local ops, compare = {}, {}
  local function add(key, value)
    if key == held.key then return end
    table.insert(compare, { key = key, version = 0 })
    table.insert(ops, { op = "set", key = key, value = value, lease = held.lease.id })
  end
  for _, vip in ipairs(group.addresses) do add(address_key(vip), me) end
  for _, unit in ipairs(group.units) do add(unit_key(unit), mk.job.process_id()) end
  if #ops == 0 then return true end
  for failures = 1, math.maxinteger do
    local locked, err = mk.kv.txn(ops, { compare = compare, reserve = true })
    if locked or err.code ~= "conflict" then return locked ~= nil end
    on_wait()
    mk.task.sleep(mk.job.backoff_ms(RETRY_MIN_MS, RETRY_MAX_MS, failures))
  end
end

--- Returns a unit of the group that is locked by this node process, or nil.
function parts.find_locked_unit(group)
  for _, unit in ipairs(group.units) do
    local owner, err = read_owner(unit_key(unit))
    if not owner and err then return nil end
    if owner == mk.job.process_id() then return unit end
  end
end

-- ---- leftovers -----------------------------------------------------------------------------------

--- Removes an address from this host, unless another app on this node is maintaining it.
function parts.remove_stale_address(vip, group)
  local description, err = interface.describe_address(vip)
  if not description or description == "" then return description, err end
  -- The lock may be that of a previous process, but then the address's lifetime is about to end.
  if description:find " dynamic " and read_owner(address_key(vip)) == me then return true end
  mk.log.warn(group.kind.name .. ": removing a stale address",
    { address = vip.ip, interface = vip.interface })
  return interface.remove(vip)
end

--- Stops the group's units on this host, unless another app on this node is running them.
function parts.stop_leftover_units(group)
  local locked = parts.find_locked_unit(group)
  if locked then return nil, locked .. " belongs to another service on this node" end
  local states, err = systemd.observe(group)
  if not states then return nil, err end
  local has_leftovers = systemd.is_running(states.lease)
  for _, state in ipairs(states) do has_leftovers = has_leftovers or systemd.is_running(state) end
  if not has_leftovers then return true end
  mk.log.warn("service: stopping leftover units", { service = group.name })
  return systemd.stop(group)
end

--- Answers other nodes. find_group(name) returns one of this node's groups, or nil.
function parts.listen(find_group)
  mk.cluster.handle(TOPIC, function(name)
    local group = find_group(name)
    if not group then return "unknown" end
    return group.inspected.is_set and "done" or "stopping"
  end)
end

local function must_wait_for(node, group)
  local answer, err = mk.cluster.call(node, TOPIC, group.name, ASK_MS)
  local age_ms = mk.time.now_ms() - group.created_ms
  if answer == "unknown" or err and err.code == "not_found" then
    return age_ms < ROLLOUT_MS and mk.health.trial() ~= nil
  end
  return answer == "stopping" and age_ms < group.stop_ms
end

--- Waits until the other reachable nodes have tried to stop their leftover units, if the group is new.
function parts.wait_for_leftovers(group)
  if mk.time.now_ms() - group.created_ms > NEW_MS then return end
  local members = mk.cluster.members() or {}
  mk.task.map(members, math.max(1, #members), function(member)
    if member.id == me or not member.online then return end
    while must_wait_for(member.id, group) do mk.task.sleep(ASK_INTERVAL_MS) end
  end)
end

return parts
