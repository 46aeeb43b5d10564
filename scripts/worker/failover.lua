-- Moves a worker that keeps failing to a node on which it has not failed recently.
--
--   PREFIX/given_up/NODE   { workers }
--
-- `workers` has { reason, at_ms } for each worker that the node has given up on.
local mk = require "moonkeeper"
local stored = require "worker.stored"

local failover = {}

local me = mk.info().id

local function given_up_key(settings, node) return settings.prefix .. "/given_up/" .. node end

-- Returns the entries of a node by worker name and the version of its key, or nil if it cannot be read.
local function fetch_entries(settings, node)
  local record, version = mk.kv.get(given_up_key(settings, node))
  if type(version) == "table" then return nil end
  return stored.table(stored.table(record).workers), version or 0
end

local function time_of(entry) return type(entry) == "table" and math.tointeger(entry.at_ms) or 0 end

local function is_recent(settings, entry) return mk.time.wall_ms() - time_of(entry) < settings.avoid_ms end

-- Sets or removes a worker's entry in this node's key, and drops the expired entries. The entries only guide
-- the choice of a node, so the write is repeated only if another worker has changed the key.
local function store_entry(settings, state, entry)
  local key, last_version = given_up_key(settings, me), nil
  repeat
    local entries, version = fetch_entries(settings, me)
    if not entries or version == last_version then return end
    local has_changed = entry ~= nil or entries[state.name] ~= nil
    for name, other in pairs(entries) do
      if not is_recent(settings, other) then entries[name], has_changed = nil, true end
    end
    if not has_changed then return end
    entries[state.name], last_version = entry, version
    local record = next(entries) and { workers = entries }
    local _, err = state.owner.write { op = record and "set" or "delete", key = key, value = record,
      if_version = version }
  until type(err) ~= "table" or err.code ~= "conflict"
end

local function is_avoided(settings, state, node)
  if not state.failed_on[node] then return false end
  local entries = fetch_entries(settings, node)
  return not entries or is_recent(settings, entries[state.name])
end

-- Returns another eligible node that is not avoided, and whether any other node is eligible.
local function find_nodes(settings, worker, state)
  local untried, has_others = nil, false
  for _, member in ipairs(mk.cluster.members()) do
    local id, can_own = member.id, member.online and (member.voter or state.owner.ticket ~= nil)
    if id ~= me and can_own and mk.job.is_eligible(worker, id) then
      if not untried and not is_avoided(settings, state, id) then untried = id end
      has_others = true
    end
  end
  return untried, has_others
end

-- Records that the worker cannot run on this node, and tries to move it. A move cancels the caller.
local function give_up(settings, worker, state)
  local fields = { worker = worker.name, reason = state.reason }
  store_entry(settings, state, { reason = state.reason, at_ms = mk.time.wall_ms() })
  state.failed_on[me] = true
  state:write "waiting"
  local node = find_nodes(settings, worker, state)
  if not node then return mk.log.error("worker: failing, but no other node is eligible", fields) end
  if not state.owner.can_move() then
    return mk.log.error("worker: failing, but a leadership transfer would restart other work", fields)
  end
  mk.log.warn("worker: failing, moving to another node", fields)
  local _, err = state.owner.move(node, state.reason)
  mk.log.warn("worker: cannot move to another node", { worker = worker.name, err = tostring(err) })
end

-- Gives a worker on the leader one attempt on each voter, and then returns it to the draining node that it
-- has left. This completes or undoes the operator's transfer, so other leader-only work is no obstacle.
local function continue_drain(worker, state, origin)
  local version = mk.job.node_state(origin).pending_drain
  if state.failed_on[origin] or not version then return end
  state.tried[me] = math.max(version, state.tried[me] or 0)
  for _, member in ipairs(mk.cluster.members()) do
    local id, can_lead = member.id, member.online and member.voter
    if can_lead and (state.tried[id] or 0) < version and mk.job.is_eligible(worker, id) then
      state.tried[id] = version -- Even a transfer that fails restarts the caller.
      state:write "waiting"
      state.owner.move(id)
    end
  end
  local reason = ("worker %s has failed on %s: %s"):format(worker.name, me, state.reason)
  if mk.job.fail_drain(origin, reason) then state.owner.move(origin) end
end

-- Waits for wait_ms after an exit, unless the next attempt belongs on another node, which cancels the caller.
function failover.retry(settings, worker, state, wait_ms, was_healthy)
  local owner, limit = state.owner, worker.give_up_after
  -- Moving a sticky worker disturbs nothing else. Once it has had to move, it gets one attempt on each node,
  -- including the avoided ones, which may have been repaired.
  local is_roaming = owner.ticket ~= nil and next(state.failed_on) ~= nil
  -- Each successor of a planned move gets one attempt, unless the worker was failing before the move.
  local was_working = not is_roaming or next(state.drained) ~= nil
  if not was_healthy and was_working and owner.has_fallback() then owner.move(nil, state.reason) end
  if not was_healthy and not owner.ticket and not mk.job.is_draining() then
    for _, origin in ipairs(mk.sorted_keys(state.drained)) do continue_drain(worker, state, origin) end
  end
  if limit > 0 and (state.failures >= limit or is_roaming and not state.failed_on[me]) then
    give_up(settings, worker, state)
    state.failures = 0
  end
  mk.task.sleep(wait_ms)
  if limit > 0 and is_roaming and select(2, find_nodes(settings, worker, state)) then
    owner.move(nil, state.reason)
  end
end

-- Removes this node's entry for a worker that has become healthy on it.
function failover.clear(settings, state) store_entry(settings, state, nil) end

return failover
