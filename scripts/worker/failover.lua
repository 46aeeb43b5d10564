-- Moves a worker that keeps failing to a node on which it has not failed recently.
--
--   PREFIX/given_up/NODE   { worker, reason, at_ms, workers }
--
-- `workers` has { reason, at_ms } for each worker that the node has given up on. The other fields repeat the
-- latest entry. A key that release 0.2 has left behind has only those.
local mk = require "moonkeeper"

local failover = {}

local me = mk.info().id

local function given_up_key(settings, node) return settings.prefix .. "/given_up/" .. node end

-- Returns the entries of a node by worker name and the version of its key, or nil if it cannot be read.
local function fetch_entries(settings, node)
  local record, version = mk.kv.get(given_up_key(settings, node))
  if type(version) == "table" then return nil end
  if type(record) ~= "table" then return {}, version or 0 end
  if type(record.workers) == "table" then return record.workers, version end
  return { [tostring(record.worker)] = { reason = record.reason, at_ms = record.at_ms } }, version
end

local function time_of(entry) return type(entry) == "table" and math.tointeger(entry.at_ms) or 0 end

local function is_recent(settings, entry) return mk.time.wall_ms() - time_of(entry) < settings.avoid_ms end

-- Returns the value of a node's key, or nil if there are no entries.
local function to_record(entries)
  local latest
  for name, entry in pairs(entries) do
    local ahead_ms = latest and time_of(entry) - time_of(entries[latest]) or 1
    if ahead_ms > 0 or ahead_ms == 0 and name < latest then latest = name end
  end
  if not latest then return nil end
  local entry = entries[latest]
  return { worker = latest, reason = entry.reason, at_ms = entry.at_ms, workers = entries }
end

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
    local record = to_record(entries)
    local _, err = state.owner.write { op = record and "set" or "delete", key = key, value = record,
      if_version = version }
  until type(err) ~= "table" or err.code ~= "conflict"
end

local function is_avoided(settings, state, node)
  if not state.failed_on[node] then return false end
  local entries = fetch_entries(settings, node)
  return not entries or is_recent(settings, entries[state.name])
end

local function find_node(settings, worker, state)
  for _, member in ipairs(mk.cluster.members()) do
    local can_own = member.online and (member.voter or state.owner.ticket ~= nil)
    if member.id ~= me and can_own and mk.job.is_eligible(worker, member.id)
      and not is_avoided(settings, state, member.id) then
      return member.id
    end
  end
end

-- Records that the worker cannot run on this node, and tries to move it. A move cancels the caller.
function failover.try(settings, worker, state)
  local fields = { worker = worker.name, reason = state.reason }
  store_entry(settings, state, { reason = state.reason, at_ms = mk.time.wall_ms() })
  state.failed_on[me] = true
  state:write "waiting"
  local node = find_node(settings, worker, state)
  if not node then return mk.log.error("worker: failing, but no other node is eligible", fields) end
  if not state.owner.can_move() then
    return mk.log.error("worker: failing, but a leadership transfer would restart other work", fields)
  end
  mk.log.warn("worker: failing, moving to another node", fields)
  local _, err = state.owner.move(node)
  mk.log.warn("worker: cannot move to another node", { worker = worker.name, err = tostring(err) })
end

-- Removes this node's entry for a worker that has become healthy on it.
function failover.clear(settings, state) store_entry(settings, state, nil) end

return failover
