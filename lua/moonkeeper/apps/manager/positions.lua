-- Control loop that saves the positions of commit hooks (src/script/hooks/positions.h), and keeps
-- each one for as long as a rollback can return to a version that has used it.
--
-- A position is idle if no hook uses it. Once an app has registered all of its hooks, a review
-- retires its idle positions, which are then ignored until the same hook returns. The review
-- deletes an idle position if no stored version has used it, if the script has removed its hook, or
-- if its app is local or purged.
--
-- A `history` is the result of the query "history" of machines/apps.sm.lua. hook_starts.lua places
-- the hooks that have no position.
local core = require "moonkeeper.core"
local hook_starts = require "moonkeeper.apps.manager.hook_starts"
local host = require "moonkeeper.apps.host"
local kept_files = require "moonkeeper.apps.manager.kept_files"
local names = require "moonkeeper.util.names"

local FILE = ".mk-hook-positions"
local SAVE_MS = 1000 -- interval between saves, and between retries
-- The interval between exact saves, which also record the progress past entries that no hook
-- receives.
local EXACT_MS = 600000
-- A shutdown waits this long for the calls of hooks. A longer call is interrupted, and will be
-- repeated.
local STOP_MS = 2000
local STOP_POLL_MS = 10
-- A main chunk that is still running after this time is assumed to have registered all of its
-- hooks.
local SETTLE_MS = 600000

local saved -- the contents of the file, once it has been read
local exact_due_ms = core.now_ms() + EXACT_MS

local UNREADABLE_REMEDY = "Check the permissions of DATA_DIR/files. If the file is damaged, move it and its "
  .. "copy aside; the hooks then skip all entries up to the present"

---@class positions.Review
---@field serial integer? Identifies the load of the app. Nil if the app is absent.
---@field since_ms integer When that load was first seen.
---@field inputs string? The circumstances of the last complete review: the counts of deployments, reloads and
--- idle positions, and the running version. The review is repeated when they change.

local reviews = {} ---@type table<string, positions.Review> By app that is deployed or has idle positions.

local function report(cause, remedy)
  host.set_problem("hook_positions_failed", "", cause, remedy)
end

-- Passes the contents of the file to the host, and sets `saved`. Returns true, or nil and an error.
local function import(contents)
  local err = host.import_positions(contents)
  if err then
    return nil, core.error("corrupt", err)
  end
  saved = contents
  return true
end

-- Reads the file, and sets `saved` on success. Until then, the hooks wait, because starting them at
-- the present would lose entries silently.
local function load()
  local _, err = kept_files.read(FILE, import)
  if err and err.code == "not_found" then
    _, err = import ""
  end
  local cause = err
    and ("commit hooks cannot start, because %s is unreadable: %s"):format(FILE, err)
  report(cause, UNREADABLE_REMEDY)
end

local function describe_write_error(path, err)
  return err and ("cannot write %s, so a restart can repeat or miss entries: %s"):format(path, err)
end

-- Writes the positions if they have changed. Returns the cause of a failure, or nil.
local function save(is_exact)
  if is_exact then
    exact_due_ms = core.now_ms() + EXACT_MS
  end
  local contents = host.export_positions(is_exact)
  local _, err
  if contents ~= saved then
    _, err = kept_files.write(FILE, contents)
  end
  if not err then
    saved = contents
  end
  host.end_saving_positions()
  return describe_write_error(FILE, err)
end

local function get_serial(app)
  return app and app.serial
end

-- Returns true if the app runs its accepted version, and no rollout is about to replace that.
local function runs_final_version(app, history)
  if not history or history.rollout or not history.current then
    return false
  end
  return history.current.version == app.version
end

-- Retires or forgets the idle positions of an app that is absent or has registered all of its
-- hooks. Returns false if this must be tried again.
local function review_app(name, serial)
  local next_index = core.next_index() -- The query reflects all entries before this one.
  local history, err = core.request(
    "query",
    "mk.apps",
    "history",
    { name = name },
    { read = "local" }
  )
  if err and err.code ~= "not_found" and err.reason ~= "unknown_machine" then
    return false
  end
  local app = host.app(name)
  if host.state(name).is_busy or get_serial(app) ~= serial then
    return false -- The app is being replaced, or was replaced during the query.
  end
  if not app then
    local may_return = history or host.configured()[name]
    if may_return then
      return true
    end
    return hook_starts.forget(name, next_index)
  end
  if app.state ~= "running" or app.has_unsaved_hooks then
    return false
  end
  if app.kind == "local" then
    return host.retire_positions(name) -- Without a version, this deletes all idle positions.
  end
  if runs_final_version(app, history) then
    local oldest_version = history.versions[1].version
    if not host.retire_positions(name, oldest_version) then
      return false
    end
    hook_starts.mark_run(name, history)
  end
  return true
end

-- Returns the number of idle positions of each app that is deployed or has any.
local function count_idle_positions()
  local counts = {}
  for name in pairs(hook_starts.list_apps()) do
    counts[name] = 0
  end
  for _, name in ipairs(host.list_idle_positions()) do
    counts[name] = (counts[name] or 0) + 1
  end
  return counts
end

-- Reviews each app whose circumstances have changed. Returns the time until one may be due, or nil.
local function review_all()
  local state = host.state()
  -- A review needs the current history, and a deployed app that has yet to start would seem to be
  -- absent.
  if state.is_catching_up then
    if next(hook_starts.list_apps()) then
      return SAVE_MS
    end
    return nil
  end
  local idle_counts = count_idle_positions()
  local earlier = reviews
  reviews = {}
  local delay_ms
  for _, name in ipairs(names.sorted_keys(idle_counts)) do
    local app = host.app(name)
    local serial = get_serial(app)
    local record = earlier[name]
    if not record or record.serial ~= serial then
      record = { serial = serial, since_ms = core.now_ms() }
    end
    reviews[name] = record
    local version = app and app.version -- It is last in the list below, because it can be nil.
    local inputs =
      table.concat({ state.deployments, state.reloads, idle_counts[name], version }, " ")
    local may_add_hooks = app and not app.main_ended and core.now_ms() - record.since_ms < SETTLE_MS
    if may_add_hooks then
      delay_ms = delay_ms or SETTLE_MS
    elseif record.inputs ~= inputs then
      if review_app(name, serial) then
        record.inputs = inputs
      else
        delay_ms = SAVE_MS
      end
    end
  end
  return delay_ms
end

-- During a shutdown, the host starts no further calls. The positions are saved after the last call
-- finishes, so that a clean stop repeats no entry.
core.on("shutdown", function()
  local deadline_ms = core.now_ms() + STOP_MS
  while host.is_calling_commit_hooks() and core.now_ms() < deadline_ms do
    core.sleep(STOP_POLL_MS)
  end
  if saved then
    local IS_EXACT <const> = true
    report(save(IS_EXACT))
  end
end, { name = "positions" })

--- Performs one step of the control loop. Returns the maximum delay in ms until the next one, or
--- nil.
return function()
  if not saved then
    load()
  end
  if not saved then
    return SAVE_MS
  end
  local failure = save(core.now_ms() >= exact_due_ms)
  if failure then
    -- The review has to wait, because it records that a version's positions are on disk.
    report(failure)
    return SAVE_MS
  end
  hook_starts.load() -- The review must see the apps that were purged while the node was down.
  local delay_ms = review_all()
  local err = hook_starts.save()
  local has_positions = saved ~= ""
  if err and has_positions then -- Otherwise, there is no commit hook that the failure could harm.
    report(describe_write_error(hook_starts.FILE, err))
  else
    report(nil)
  end
  if err or has_positions then
    return SAVE_MS
  end
  -- Without positions, the loop sleeps until a review is due or the host reports a change.
  return delay_ms
end
