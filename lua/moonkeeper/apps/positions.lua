-- Control loop that saves the positions of commit hooks (src/script/hooks/positions.h), and forgets those
-- that no hook will need again.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local kept_files = require "moonkeeper.apps.kept_files"

local FILE = ".mk-hook-positions"
local SAVE_MS = 1000
local STOP_MS, STOP_POLL_MS = 2000, 10 -- A call that takes longer is interrupted, and will be repeated.
-- A main chunk that is still running after this time is assumed to have registered all of its hooks.
local SETTLE_MS = 600000

local saved -- the contents of the file, once it has been read
local settling = {} -- { serial, since_ms } by name, for each app that has idle positions

local function report(cause) host.set_problem("hook_positions_failed", "", cause) end

local function import(contents)
  local err = host.import_positions(contents)
  if err then return nil, core.error("corrupt", err) end
  saved = contents
  return true
end

-- Until this succeeds, the hooks wait. Starting them at the present would lose entries silently.
local function load()
  local _, err = kept_files.read(FILE, import)
  if err and err.code == "not_found" then _, err = import "" end
  report(err and ("commit hooks cannot start, because %s is unreadable: %s"):format(FILE, err))
end

local function save()
  local contents = host.export_positions()
  local _, err
  if contents ~= saved then _, err = kept_files.write(FILE, contents) end
  if not err then saved = contents end
  host.end_saving_positions(not err)
  report(err and ("cannot write %s, so a restart can repeat or miss entries: %s"):format(FILE, err))
  return contents
end

-- Returns true if this is the version that will keep running. A rollback may need the hooks of its
-- predecessor, and the retry of a failed app needs its own.
local function is_final(app, deployed)
  if app.state ~= "running" then return false end
  if app.kind ~= "deployed" then return app.kind == "local" end
  return deployed and not deployed.rollout and deployed.current and deployed.current.version == app.version
end

local function has_settled(name, app, earlier)
  local record = earlier[name]
  if not record or record.serial ~= app.serial then
    record = { serial = app.serial, since_ms = core.now_ms() }
  end
  settling[name] = record
  return app.main_ended or core.now_ms() - record.since_ms >= SETTLE_MS
end

local function forget_unused()
  local names, earlier = host.list_idle_positions(), settling
  settling = {}
  if #names == 0 or host.state().is_catching_up then return end
  local deployed, err = core.request("query", "mk.apps", "list", nil, { read = "local" })
  if err and err.reason == "unknown_machine" then deployed = {} end
  local state, configured = host.state(), host.configured()
  if not deployed or state.is_busy then return end
  for _, name in ipairs(names) do
    local app = host.app(name)
    if not app then
      local is_expected = configured[name] or state.deployed_apps and deployed[name]
      if not is_expected then host.forget_positions(name) end
    elseif is_final(app, deployed[name]) and has_settled(name, app, earlier) then
      host.forget_positions(name)
    end
  end
end

-- The host starts no further calls, so a clean stop repeats no entry.
core.on("shutdown", function()
  local deadline_ms = core.now_ms() + STOP_MS
  while host.is_calling_commit_hooks() and core.now_ms() < deadline_ms do core.sleep(STOP_POLL_MS) end
  if saved then save() end
end, { name = "positions" })

return function()
  if not saved then load() end
  if not saved then return SAVE_MS end
  local contents = save()
  forget_unused()
  -- Without positions, the loop sleeps until the host reports the first one.
  if contents ~= "" or saved ~= "" then return SAVE_MS end
end
