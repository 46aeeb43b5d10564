-- Stores which exclusive work the deployed apps have declared on this node; see moonkeeper.succession.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local kv = require "moonkeeper.kv"
local loop = require "moonkeeper.apps.loop"
local names = require "moonkeeper.names"
local succession = require "moonkeeper.succession"

local ASK_MS = 1000

local me = core.info().id
local settled -- result of describe_situation() for which nothing is left to do
local refreshes = 0 -- number of requests to verify the records

-- Returns a string that changes with each load, or nil unless the app is running.
local function identify_load(instance)
  local app = instance:app()
  if not app or app.state == "failed" or instance.is_loading then
    return nil
  end
  return ("%s %d %d"):format(instance.loaded_id, app.serial, app.content)
end

-- Returns whether each piece of an app's exclusive work is declared, by title, or nil if that is unknown.
local function list_work(instance)
  local load = identify_load(instance)
  local work, err = core.cluster_call(me, succession.LIST_TOPIC .. instance.name, nil, ASK_MS)
  if err and err.code ~= "not_found" or identify_load(instance) ~= load then
    return nil
  end
  work = work or {}
  for _, hook in ipairs(host.leader_work()) do
    if hook.app == instance.name then
      work[succession.LEADER_WORK .. hook.name] = hook.is_declared
    end
  end
  return work
end

-- Returns true if no work of the declaration is running on the record's node, except for the keys of `kept`.
local function has_ended(record, declaration, kept)
  if declaration.has_ended then
    return true
  end
  for _, title in ipairs(names.sorted_keys(declaration.work)) do
    if kept[title] == nil then
      local name = record.node == me and succession.parse_title(title, succession.LEADER_WORK)
      if name and host.has_leader_run(record.app, name) then
        return false
      end
      if not name and succession.may_hold(record.node, title) then
        return false
      end
    end
  end
  return true
end

-- Deletes a record once its work has ended. Returns false if the call must be repeated.
local function discard(record)
  for _, declaration in ipairs(record.declarations) do
    if not has_ended(record, declaration, {}) then
      return false
    end
  end
  return kv.delete(succession.key(record.app, record.node), { if_version = record.key_version })
    ~= nil
end

-- Makes the record describe the running app. Returns false if the call must be repeated.
local function update(record, instance)
  local work = list_work(instance)
  if not work then
    return false
  end
  local latest = { version = instance.loaded_id, work = {} }
  for title, is_declared in pairs(work) do
    latest.work[title] = is_declared or nil
  end
  if not next(latest.work) and not record.declarations[1] then
    return true
  end
  local declarations, is_final = { latest }, true
  for _, old in ipairs(record.declarations) do
    if old.version ~= latest.version then
      local is_over = has_ended(record, old, work)
      -- The previous version is always kept, because it shows which work is unchanged.
      if not is_over or #declarations == 1 then
        declarations[#declarations + 1] =
          { version = old.version, work = old.work, has_ended = is_over }
      end
      is_final = is_final and is_over
    elseif not has_ended(record, old, work) then
      -- Work that still runs must stay declared. A member that is being removed cannot call itself, and
      -- therefore finds no singletons.
      return false
    end
  end
  if core.msgpack.encode(declarations) == core.msgpack.encode(record.declarations) then
    return is_final
  end
  -- The condition keeps a write that has timed out from replacing a later one.
  local opts = { if_version = record.key_version, reserve = true }
  return kv.set(succession.key(record.app, me), declarations, opts) ~= nil and is_final
end

local function list_members()
  local members = {}
  for _, member in ipairs(core.members()) do
    members[member.id] = true
  end
  return members
end

local function describe_situation(instances)
  local loads = {}
  for name, instance in pairs(instances) do
    loads[name] = identify_load(instance) or false
  end
  return core.msgpack.encode { loads, list_members(), refreshes }
end

-- Returns false if the call must be repeated.
local function update_all(instances)
  local records = succession.list_records()
  if not records then
    return false
  end
  local own, members, is_final = {}, list_members(), true
  for _, record in ipairs(records) do
    if record.node == me and instances[record.app] then
      own[record.app] = record
    elseif record.node == me or not members[record.node] then
      is_final = discard(record) and is_final
    end
  end
  for _, name in ipairs(names.sorted_keys(instances)) do
    if identify_load(instances[name]) then
      local record = own[name] or { app = name, node = me, declarations = {}, key_version = 0 }
      is_final = update(record, instances[name]) and is_final
    end
  end
  return is_final
end

-- A main chunk can declare work long after its load, and an operator can delete a key.
core.handle(succession.REFRESH_TOPIC, function()
  refreshes = refreshes + 1
  host.notify()
  return true
end)

--- Performs one step of the control loop.
---@param instances table<string, table> The apps that this node runs, is going to run, or is still stopping.
return function(instances)
  local situation = describe_situation(instances)
  if situation ~= settled then
    settled = nil
    if not update_all(instances) then
      return loop.RETRY_MS
    end
    settled = situation
  end
  -- The host reports the end of a load before the instance learns of it.
  for _, instance in pairs(instances) do
    if instance.is_loading then
      return loop.RETRY_MS
    end
  end
end
