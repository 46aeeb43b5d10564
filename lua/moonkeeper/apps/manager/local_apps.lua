-- Control loop for the apps in the node's configuration file. It saves a copy of each app that has
-- started, retries failed apps, and runs a failed app's saved copy between retries.
--
-- A `spec` is the argument with which host.load() starts the configured source. An app is in one of
-- these states, according to host.app():
--
--   starting   The loop waits.
--   running    save_copy() stores its source and settings once it has started successfully.
--   failed     recover() starts the saved copy, and retries the configured source with a backoff.
--   fallback   The saved copy runs (`kind` is "fallback"), and the retries continue.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local kept_files = require "moonkeeper.apps.manager.kept_files"
local loop = require "moonkeeper.apps.loop"
local outdated = require "moonkeeper.deploy.outdated"
local renamed_settings = require "moonkeeper.deploy.renamed_settings"
local restarts = require "moonkeeper.apps.manager.restarts"

-- An app whose main chunk is still running after this time is considered to have started
-- successfully.
local SETTLE_MS = 6000

---@class local_apps.Record
---@field saved table? The last good copy, from host.copy(). Its `content` identifies source and settings.
---@field rewrite loop.Backoff? Schedules the writes of `saved`, and exists until one has succeeded.
---@field serial integer? Identifies the load of the app that was last seen running.
---@field since_ms integer? When that load was first seen.
---@field is_failing boolean? True from a failure until the configured source runs again.
---@field retry loop.Backoff Schedules the attempts to load the configured source.
---@field failure string? The error because of which the saved copy runs.

local records ---@type table<string, local_apps.Record>? By app name. Nil until the first update.

local function read_saved_copy(name)
  local saved, err = kept_files.read(host.SAVED_APPS_DIR .. name, core.msgpack.decode)
  if err and err.code ~= "not_found" then
    core.log("warn", "cannot read the saved copy of the app", { name = name, err = tostring(err) })
  end
  local is_valid = type(saved) == "table" and type(saved.path) == "string"
  if not is_valid or outdated.has_source(saved) then
    return nil
  end
  local config = saved.config and core.msgpack.decode(saved.config)
  if renamed_settings.translate(saved.path, config) then
    saved.config = core.msgpack.encode(config)
    saved.content = nil -- The copy now differs from a configuration that still has the old name.
  end
  return saved
end

-- Writes `record.saved` if an attempt is due. Returns the delay in ms until the next one, or nil on
-- success.
local function write_saved_copy(name, record)
  if record.rewrite:remaining_ms() > 0 then
    return record.rewrite:remaining_ms()
  end
  local _, err = kept_files.write(host.SAVED_APPS_DIR .. name, core.msgpack.encode(record.saved))
  -- Despite its name, this problem covers fallback copies as well as the event history.
  host.set_problem(
    "history_not_saved",
    "app/" .. name,
    err and ('cannot save the fallback copy of app "%s": %s'):format(name, err)
  )
  if err then
    return record.rewrite:postpone()
  end
  record.rewrite = nil
end

-- Adds and removes app records to match `specs`. Saved copies are read only at startup, so an app
-- that is added later never falls back to the saved copy of an earlier app with the same name.
local function update_records(specs)
  local is_startup = records == nil
  local updated = {}
  for name in pairs(specs) do
    if is_startup then
      updated[name] = { retry = loop.backoff(), saved = read_saved_copy(name) }
    else
      updated[name] = records[name] or { retry = loop.backoff() }
    end
  end
  for name in pairs(records or {}) do
    if not updated[name] then
      host.set_problem("history_not_saved", "app/" .. name, nil)
    end
  end
  records = updated
end

-- Saves a copy of a running app once the app has started successfully. Returns the delay in ms
-- until the next attempt, or nil.
local function save_copy(name, app, record)
  if record.serial ~= app.serial then
    record.serial = app.serial
    record.since_ms = core.now_ms()
  end
  if record.saved and record.saved.content == app.content then
    if record.rewrite then
      return write_saved_copy(name, record)
    end
    return nil
  end
  if not app.main_ended then
    local delay_ms = record.since_ms + SETTLE_MS - core.now_ms()
    if delay_ms > 0 then
      return delay_ms
    end
  end
  local copy = host.copy(name)
  if not copy or copy.content ~= app.content then
    return 0 -- The app has changed in the meantime.
  end
  -- A copy without the version of the Lua API would be taken for one of release 0.4, and ignored.
  copy.api = outdated.API
  record.saved = copy
  record.rewrite = loop.backoff()
  return write_saved_copy(name, record)
end

-- Starts the saved copy of an app that has failed, unless that copy is the same as what has failed.
local function fall_back(name, spec, record)
  local app = host.app(name)
  if not app or app.state ~= "failed" then
    return
  end
  local saved = record.saved
  if not saved or saved.content == app.content then
    return
  end
  record.failure = app.failure
  host.load(name, {
    kind = "fallback",
    restart = true,
    path = saved.path,
    files = core.msgpack.encode(saved.files),
    config = saved.config,
    lua_path = spec.lua_path,
  })
end

-- Handles an app that has failed or is running from its saved copy. Returns the delay in ms until
-- the next attempt.
local function recover(name, spec, record)
  -- The first call after a failure only falls back. Later calls retry the configured source first.
  if record.is_failing then
    if record.retry:remaining_ms() > 0 then
      return record.retry:remaining_ms()
    end
    spec.restart = true
    host.load(name, spec)
  end
  -- Assume that the app is still failing. If the retry has succeeded, fall_back() does nothing, and
  -- check_app() clears the flag in a later step.
  record.is_failing = true
  fall_back(name, spec, record)
  return record.retry:postpone()
end

local function serve_restart(name)
  restarts.serve(name, function(is_fresh)
    local spec = host.configured()[name]
    if not spec then
      return false, "it has been removed from the configuration file"
    end
    spec.restart = true
    spec.fresh = is_fresh
    spec.is_requested = true
    return host.load(name, spec)
  end)
end

local function is_deployed(name)
  local app = host.app(name)
  return app ~= nil and app.kind == "deployed"
end

-- Takes the next step for one app. Returns the delay in ms until another one is due, or nil.
local function check_app(name, spec, record)
  if not is_deployed(name) then
    serve_restart(name)
  end
  local app = host.app(name)
  if not app or app.kind == "deployed" or app.state == "starting" or host.state().is_busy then
    return nil
  end
  if app.state == "failed" or app.kind == "fallback" then
    return recover(name, spec, record)
  end
  record.is_failing = false
  return save_copy(name, app, record)
end

local function report_fallback(name, record)
  local app = host.app(name)
  local cause
  if app and app.kind == "fallback" then
    cause = ('app "%s" runs its last good source, because the current one failed: %s'):format(
      name,
      record.failure
    )
  end
  host.set_problem("app_fallback", name, cause)
end

--- Performs one step of the control loop. Returns the maximum delay in ms until the next one, or
--- nil.
return function()
  local specs = host.configured()
  -- This precedes update_records(), so that the problem of an app that has been removed can be
  -- cleared.
  for name, record in pairs(records or {}) do
    report_fallback(name, record)
  end
  if host.state().is_busy then
    return nil
  end
  update_records(specs)
  local soonest_ms
  for name, spec in pairs(specs) do
    local delay_ms = check_app(name, spec, records[name])
    if delay_ms then
      soonest_ms = math.min(delay_ms, soonest_ms or delay_ms)
    end
  end
  return soonest_ms
end
