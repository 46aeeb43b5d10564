-- Control loop that saves the positions of commit hooks (src/script/hooks/positions.h), and keeps each one
-- for as long as a rollback can return to a version that has used it.
local core = require "moonkeeper.core"
local hook_starts = require "moonkeeper.apps.hook_starts"
local host = require "moonkeeper.apps.host"
local kept_files = require "moonkeeper.apps.kept_files"
local names = require "moonkeeper.names"

local FILE = ".mk-hook-positions"
local SAVE_MS = 1000
local EXACT_MS = 600000 -- between saves that only record progress past entries that no hook receives
local STOP_MS, STOP_POLL_MS = 2000, 10 -- A call that takes longer is interrupted, and will be repeated.
-- A main chunk that is still running after this time is assumed to have registered all of its hooks.
local SETTLE_MS = 600000

local saved -- the contents of the file, once it has been read
local exact_due_ms = core.now_ms() + EXACT_MS
local reviews = {} -- { serial, since_ms, inputs } for each app that is deployed or has idle positions

local function report(cause)
  host.set_problem("hook_positions_failed", "", cause)
end

local function import(contents)
  local err = host.import_positions(contents)
  if err then
    return nil, core.error("corrupt", err)
  end
  saved = contents
  return true
end

-- Until this succeeds, the hooks wait. Starting them at the present would lose entries silently.
local function load()
  local _, err = kept_files.read(FILE, import)
  if err and err.code == "not_found" then
    _, err = import ""
  end
  report(err and ("commit hooks cannot start, because %s is unreadable: %s"):format(FILE, err))
end

local function describe_write_error(path, err)
  return err and ("cannot write %s, so a restart can repeat or miss entries: %s"):format(path, err)
end

-- Returns the cause of a failure, or nil.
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

-- Retires or forgets the idle positions of an app that is absent or has registered all of its hooks. Returns
-- false if this must be tried again.
local function review(name, app)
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
  local now = host.app(name)
  if host.state(name).is_busy or (now and now.serial) ~= (app and app.serial) then
    return false
  end
  if not now then
    if not history and not host.configured()[name] then
      return hook_starts.forget(name)
    end
  elseif now.state ~= "running" or now.has_unsaved_hooks then
    return false
  elseif now.kind == "local" then
    return host.retire_positions(name)
  elseif
    history
    and not history.rollout
    and history.current
    and history.current.version == now.version
  then
    if not host.retire_positions(name, history.versions[1].version) then
      return false
    end
    hook_starts.mark_run(name, history)
  end
  return true
end

-- Reviews each app whose circumstances have changed. Returns the time until one may be due, or nil.
local function review_all()
  local state, earlier, idle_counts, delay_ms = host.state(), reviews, {}, nil
  if state.is_catching_up then
    return next(hook_starts.list_apps()) and SAVE_MS
  end
  for name in pairs(hook_starts.list_apps()) do
    idle_counts[name] = 0
  end
  for _, name in ipairs(host.list_idle_positions()) do
    idle_counts[name] = (idle_counts[name] or 0) + 1
  end
  reviews = {}
  for _, name in ipairs(names.sorted_keys(idle_counts)) do
    local app, record = host.app(name), earlier[name]
    local serial = app and app.serial
    if not record or record.serial ~= serial then
      record = { serial = serial, since_ms = core.now_ms() }
    end
    reviews[name] = record
    local inputs = table.concat(
      { state.deployments, state.reloads, idle_counts[name], app and app.version },
      " "
    )
    if app and not app.main_ended and core.now_ms() - record.since_ms < SETTLE_MS then
      delay_ms = delay_ms or SETTLE_MS
    elseif record.inputs == inputs or review(name, app) then
      record.inputs = inputs
    else
      delay_ms = SAVE_MS
    end
  end
  return delay_ms
end

-- The host starts no further calls, so a clean stop repeats no entry.
core.on("shutdown", function()
  local deadline_ms = core.now_ms() + STOP_MS
  while host.is_calling_commit_hooks() and core.now_ms() < deadline_ms do
    core.sleep(STOP_POLL_MS)
  end
  if saved then
    report(save(true))
  end
end, { name = "positions" })

return function()
  if not saved then
    load()
  end
  if not saved then
    return SAVE_MS
  end
  local failure, delay_ms = save(core.now_ms() >= exact_due_ms), nil
  -- A version counts as run only if its positions are on disk.
  if not failure then
    hook_starts.load() -- The review must see the apps that were purged while the node was down.
    delay_ms = review_all()
    local err = hook_starts.save()
    if err then
      delay_ms = SAVE_MS
    end
    failure = saved ~= "" and describe_write_error(hook_starts.FILE, err) or nil
  end
  report(failure)
  -- Without positions, the loop sleeps until the host reports a change.
  return (failure or saved ~= "") and SAVE_MS or delay_ms
end
