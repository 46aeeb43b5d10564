-- Decides where a commit hook of a deployed app starts if it has no position. A node cannot know
-- the hooks of a version that it has not run, so the hook starts at the first of the deployments
-- that the node has missed in a row, but not before the node joined.
--
-- For example, a node runs version 3, is down while versions 4 and 5 are deployed at the log
-- indexes 400 and 500, and then loads version 5. A hook that is new to it starts after 400, because
-- version 4 may have had it.
--
-- A `history` is the result of the query "history" of machines/apps.sm.lua.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local job_output = require "moonkeeper.apps.manager.job_output"
local kept_files = require "moonkeeper.apps.manager.kept_files"
local purge = require "moonkeeper.apps.manager.purge"
local timer_keys = require "moonkeeper.apps.manager.timer_keys"

local FILE = ".mk-hook-starts"

local hook_starts = { FILE = FILE }

---@class hook_starts.Record What this node knows about a deployed app. Versions are given by number.
---@field ran table<integer, true> The stored versions whose hooks all have positions on this node.
---@field current integer? The version that was last added to `ran`.
---@field latest integer The app's latest version at that time.
---@field latest_id integer The log index of the deployment of `latest`.
---@field first integer? The first version that this node has loaded. Present only while `ran` is empty.
---@field first_id integer? The log index of the deployment of `first`.

---@class hook_starts.State The contents of the file.
---@field joined integer The log index at which this node joined.
---@field apps table<string, hook_starts.Record>

local state ---@type hook_starts.State?
local is_changed = false -- True while the file is outdated.

--- Returns true once the state is known, which on a new member requires that it has caught up.
function hook_starts.load()
  if state then
    return true
  end
  if not host.start_index() then
    return false
  end
  local stored, err = kept_files.read(FILE, core.msgpack.decode)
  if state then
    return true -- Another task was faster.
  end
  state = stored or { joined = host.start_index(), apps = {} }
  is_changed = not stored
  if err and err.code ~= "not_found" then
    core.log(
      "warn",
      "cannot read a file; new commit hooks may receive earlier entries",
      { path = FILE, err = tostring(err) }
    )
    state.joined = 0 -- The true index is lost, and an early start is safer than missing entries.
  end
  return true
end

--- Writes the file if it is outdated. Returns an error on failure.
function hook_starts.save()
  if not hook_starts.load() or not is_changed then
    return nil
  end
  is_changed = false -- This precedes the write, during which the state can change again.
  local _, err = kept_files.write(FILE, core.msgpack.encode(state))
  if err then
    is_changed = true
  end
  return err
end

--- Returns a table whose keys are the deployed apps that this node has loaded and not forgotten.
function hook_starts.list_apps()
  return state and state.apps or {}
end

--- Forgets an app that is neither stored nor configured. Returns false until that is complete.
---
--- If the app has a record, it was deployed and has been purged. The record is deleted after the
--- app's other data, so that a restart repeats an interrupted purge.
---@param next_index integer A log index before which the app was not deployed again.
function hook_starts.forget(name, next_index)
  local record = state and state.apps[name]
  if not record then
    -- Deletes the app's unused positions.
    host.retire_positions(name)
    return true
  end
  if not purge(name) or not timer_keys.discard(name, next_index) then
    return false
  end
  if state.apps[name] == record then -- The app may have been deployed again in the meantime.
    state.apps[name] = nil
    is_changed = true
  end
  return true
end

-- Returns true if the app has been purged and deployed again since the record was written. A purge
-- restarts the numbering of the versions, so a number that the record covers then belongs to a
-- later deployment.
local function was_purged(record, history)
  local oldest = history.versions[1]
  local known_version = record.first or record.latest
  local known_id = record.first_id or record.latest_id
  return oldest.version <= known_version and oldest.id > known_id
end

-- Goes back from a version to the last version that this node has run, and returns the log index of
-- the earliest accepted deployment on the way. The `id` of a version is the log index of its
-- deployment.
local function find_first_missed(record, history, version)
  local stored = {}
  for _, other in ipairs(history.versions) do
    stored[other.version] = other
  end
  local index = version.id
  for number = version.version - 1, 1, -1 do
    if record.ran[number] then
      break
    end
    if not stored[number] then
      -- The state machine has deleted this version, so its index is unknown. If the node has never
      -- seen the version, the last deployment that it has seen is a safe lower bound.
      if number > record.latest then
        return record.latest_id
      end
      return index
    end
    if stored[number].state == "accepted" then
      index = stored[number].id
    end
  end
  -- The node may also have missed a rollback to the version that this one has replaced.
  local is_new = version.version > record.latest
  local previous = stored[version.previous]
  if is_new and previous and previous.version ~= record.current then
    return math.min(index, previous.id)
  end
  return index
end

--- Returns the log index after which the new hooks of a version start, 0 for the present, or nil if
--- that cannot be determined yet. Also creates the app's record. If the existing record belongs to
--- a purged app of the same name, it first deletes what that app has left on this node.
---@param version table Version record from the mk.apps state machine.
function hook_starts.find(name, version)
  if not hook_starts.load() then
    return nil
  end
  local history = core.request("query", "mk.apps", "history", { name = name }, { read = "local" })
  if not history then
    return nil
  end
  if state.apps[name] and was_purged(state.apps[name], history) then
    -- Once version 1 is gone, an older record of a timer may belong to the new app.
    local oldest = history.versions[1]
    if oldest.version == 1 and not timer_keys.discard(name, oldest.id) then
      return nil
    end
    purge(name) -- The new app does not wait for the files, because the disk may be failing.
    job_output.discard(name)
    state.apps[name] = nil
  end
  if not state.apps[name] then
    -- Until mark_run() sets them, `latest` and `latest_id` have values that precede every
    -- deployment.
    state.apps[name] =
      { ran = {}, latest = 0, latest_id = 1, first = version.version, first_id = version.id }
    is_changed = true
  end
  if state.apps[name].ran[version.version] then
    return 0
  end
  return math.max(state.joined, find_first_missed(state.apps[name], history, version))
end

--- Records that all hooks of the current version have their positions on disk.
---@param history table Result of the query "history" of mk.apps.
function hook_starts.mark_run(name, history)
  local record = state.apps[name]
  local current = history.current
  local latest = history.versions[#history.versions]
  if not record or was_purged(record, history) then
    return
  end
  if record.current == current.version and record.latest_id == latest.id then
    return
  end
  local ran = {} -- The copy omits the versions that are no longer stored.
  for _, version in ipairs(history.versions) do
    ran[version.version] = record.ran[version.version]
  end
  ran[current.version] = true
  state.apps[name] =
    { ran = ran, current = current.version, latest = latest.version, latest_id = latest.id }
  is_changed = true
end

return hook_starts
