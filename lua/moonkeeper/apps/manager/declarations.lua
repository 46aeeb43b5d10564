-- Control loop that stores which exclusive work (singletons and leader-only work) the deployed apps
-- have declared on this node. With that, moonkeeper.singleton.succession makes added work wait for
-- removed work.
--
-- The rule: a version stays declared for as long as any of its work may be running on the node.
--
-- The key-value store has one succession.Record per app and node, with one declaration per version.
-- Each node writes its own records, and any node deletes the records of a former member.
--
-- A record is *final* if it needs no further update when old work ends. A *title* names one piece
-- of work, and an `instance` is an apps.Instance.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local keys = require "moonkeeper.singleton.keys"
local kv = require "moonkeeper.api.kv"
local loop = require "moonkeeper.apps.loop"
local names = require "moonkeeper.util.names"
local succession = require "moonkeeper.singleton.succession"

local ASK_MS = 1000

local me = core.info().id
local settled -- The result of describe_situation() for which the records are known to be final.
local refreshes = 0 -- The number of requests to verify the records.

-- Returns a string that changes with each load, or nil unless the app is running.
local function identify_load(instance)
  local app = instance:app()
  if not app or app.state == "failed" or instance.is_loading then
    return nil
  end
  return ("%s %d %d"):format(instance.loaded_id, app.serial, app.content)
end

-- Returns the exclusive work of the running app by title, or nil if it is unknown. The value is
-- false for work that exists but is not declared, and so does not belong in the record.
local function list_work(instance)
  local load = identify_load(instance)
  local work, err = core.cluster_call(me, succession.LIST_TOPIC .. instance.name, nil, ASK_MS)
  if err and err.code ~= "not_found" then -- An app without singletons does not handle the topic.
    return nil
  end
  if identify_load(instance) ~= load then -- The answer may come from another version.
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

local function is_holding(app_status, name, token)
  for _, singleton in ipairs(app_status.singletons or {}) do
    if singleton.name == name and singleton.token == token then
      return singleton.state == "starting" or singleton.state == "running"
    end
  end
  return false
end

-- Returns true if an app other than `app` holds the singleton on this node. The holder's key names
-- only the node.
local function is_held_by_other_app(app, name)
  local _, _, holder = kv.get(keys.path(name, "holder"), { read = "local" })
  local status = holder and core.request "status"
  for _, other in ipairs(status and status.apps or {}) do
    if other.app ~= app and is_holding(other, name, holder.version) then
      return true
    end
  end
  return false
end

-- Returns true if the record's node may still run the work. Only that node knows of its leader-only
-- work, and of the app that holds a singleton.
local function may_be_running(record, title)
  if record.node ~= me then
    return succession.may_hold(record.node, title)
  end
  local name = succession.parse_title(title, succession.LEADER_WORK)
  if name then
    return host.has_leader_tenure(record.app, name)
  end
  name = succession.parse_title(title, succession.SINGLETON)
  return succession.may_hold(me, title) and not is_held_by_other_app(record.app, name)
end

-- Returns true if no work of the declaration is running on the record's node. The work that has its
-- title in `kept`, even with the value false, belongs to the running version too, and does not
-- count.
local function has_ended(record, declaration, kept)
  if declaration.has_ended then
    return true
  end
  for _, title in ipairs(names.sorted_keys(declaration.work)) do
    if kept[title] == nil and may_be_running(record, title) then
      return false
    end
  end
  return true
end

-- Deletes a record once its work has ended. Returns false if the call must be repeated.
local function discard_record(record)
  for _, declaration in ipairs(record.declarations) do
    -- No work is kept, so all of it must have ended.
    if not has_ended(record, declaration, {}) then
      return false
    end
  end
  local key = succession.key(record.app, record.node)
  return kv.delete(key, { if_version = record.key_version }) ~= nil
end

-- Returns the declarations that the record should have, and whether the work of all older versions
-- has ended. Returns nil if the record must stay as it is for now. `work` is the result of
-- list_work().
local function revise_declarations(record, latest, work)
  local declarations = { latest }
  local is_final = true
  for _, old in ipairs(record.declarations) do
    local is_over = has_ended(record, old, work)
    if old.version ~= latest.version then
      -- The previous version is always kept, because it shows which work is unchanged.
      local is_previous = #declarations == 1
      if is_previous or not is_over then
        table.insert(declarations, { version = old.version, work = old.work, has_ended = is_over })
      end
      if not is_over then
        is_final = false
      end
    elseif not is_over then
      -- Work of the running version is missing from `work`, but still runs, and so must stay
      -- declared. This happens on a member that is being removed, which cannot call itself to list
      -- its singletons.
      return nil
    end
  end
  return declarations, is_final
end

-- Makes the record describe the running app. Returns false if the call must be repeated.
local function update_record(record, instance)
  local work = list_work(instance)
  if not work then
    return false
  end
  local latest = { version = instance.loaded_id, work = {} }
  for title, is_declared in pairs(work) do
    if is_declared then
      latest.work[title] = is_declared
    end
  end
  if not next(latest.work) and #record.declarations == 0 then
    return true -- An app that has never had exclusive work needs no record.
  end
  local declarations, is_final = revise_declarations(record, latest, work)
  if not declarations then
    return false
  end
  if core.msgpack.encode(declarations) == core.msgpack.encode(record.declarations) then
    return is_final
  end
  -- The condition keeps a write that has timed out from replacing a later one. `reserve` lets the
  -- write use the part of the quota that is set aside for bookkeeping.
  local opts = { if_version = record.key_version, reserve = true }
  local is_stored = kv.set(succession.key(record.app, me), declarations, opts) ~= nil
  return is_stored and is_final
end

local function list_members()
  local members = {}
  for _, member in ipairs(core.members()) do
    members[member.id] = true
  end
  return members
end

-- Returns a string that changes whenever the records may need an update.
local function describe_situation(instances)
  local loads = {}
  for name, instance in pairs(instances) do
    loads[name] = identify_load(instance) or false
  end
  return core.msgpack.encode { loads, list_members(), refreshes }
end

-- Updates this node's records, and deletes obsolete ones. Returns false if the call must be
-- repeated.
local function update_all(instances)
  local records = succession.list_records()
  if not records then
    return false
  end
  local own = {}
  local members = list_members()
  local is_final = true
  for _, record in ipairs(records) do
    if record.node == me and instances[record.app] then
      own[record.app] = record
    elseif record.node == me or not members[record.node] then
      -- The app has left this node, or the record's node has left the cluster.
      if not discard_record(record) then
        is_final = false
      end
    end
  end
  for _, name in ipairs(names.sorted_keys(instances)) do
    if identify_load(instances[name]) then
      -- A `key_version` of 0 makes the write require that the key does not exist.
      local record = own[name] or { app = name, node = me, declarations = {}, key_version = 0 }
      if not update_record(record, instances[name]) then
        is_final = false
      end
    end
  end
  return is_final
end

-- A record can become outdated without a load: a main chunk can declare work late, and an operator
-- can delete the key. Work that is waiting to start therefore asks for a refresh.
core.handle(succession.REFRESH_TOPIC, function()
  refreshes = refreshes + 1
  host.notify()
  return true
end)

--- Performs one step of the control loop. Returns the maximum delay in ms until the next one, or
--- nil.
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
  -- The host reports the end of a load before the instance learns of it. No further notification
  -- follows, so the loop polls during a load.
  for _, instance in pairs(instances) do
    if instance.is_loading then
      return loop.RETRY_MS
    end
  end
end
