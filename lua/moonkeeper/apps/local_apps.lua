-- Control loop for the apps in the node's configuration file. It saves a copy of each app that has
-- started, retries failed apps, and runs a failed app's saved copy between retries.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local kept_files = require "moonkeeper.apps.kept_files"
local loop = require "moonkeeper.apps.loop"
local outdated = require "moonkeeper.apps.outdated"
local restarts = require "moonkeeper.apps.restarts"

-- An app whose main chunk is still running after this time is considered to have started successfully.
local SETTLE_MS = 6000

-- Maps app names to { saved, rewrite, retry, serial, since_ms, is_failing, failure }. `saved` is the app's
-- last known good copy, as returned by host.copy(), and the backoff `rewrite` exists until that is on disk.
-- `since_ms` is the start time of the generation that `serial` identifies.
local records

local function read_saved_copy(name)
  local saved, err = kept_files.read(host.SAVED_APPS_DIR .. name, core.msgpack.decode)
  if err and err.code ~= "not_found" then
    core.log(
      "warn",
      "cannot read the saved copy of the application",
      { name = name, err = tostring(err) }
    )
  end
  local is_valid = type(saved) == "table" and type(saved.path) == "string"
  return is_valid and not outdated.has_source(saved) and saved or nil
end

-- Returns the delay in ms until the next attempt, or nil after success.
local function write_saved_copy(name, record)
  if record.rewrite:remaining_ms() > 0 then
    return record.rewrite:remaining_ms()
  end
  local _, err = kept_files.write(host.SAVED_APPS_DIR .. name, core.msgpack.encode(record.saved))
  host.set_problem(
    "history_not_saved",
    "app/" .. name,
    err and ('cannot save the fallback copy of application "%s": %s'):format(name, err)
  )
  if err then
    return record.rewrite:postpone()
  end
  record.rewrite = nil
end

-- Adds and removes app records to match `specs`. Saved copies are read only at startup, so an app that is
-- added later never falls back to the saved copy of an earlier app with the same name.
local function update_records(specs)
  local updated = {}
  for name in pairs(specs) do
    updated[name] = records and records[name]
      or { retry = loop.backoff(), saved = not records and read_saved_copy(name) or nil }
  end
  for name in pairs(records or {}) do
    if not updated[name] then
      host.set_problem("history_not_saved", "app/" .. name, nil)
    end
  end
  records = updated
end

-- Saves a copy of a running app once the app has started successfully. Returns the delay in ms until the next
-- attempt, or nil.
local function save(name, app, record)
  if record.serial ~= app.serial then
    record.serial, record.since_ms = app.serial, core.now_ms()
  end
  if record.saved and record.saved.content == app.content then
    return record.rewrite and write_saved_copy(name, record)
  end
  local delay_ms = app.main_ended and 0 or record.since_ms + SETTLE_MS - core.now_ms()
  if delay_ms > 0 then
    return delay_ms
  end
  local copy = host.copy(name)
  if not copy or copy.content ~= app.content then
    return 0
  end
  copy.api, record.saved, record.rewrite = outdated.API, copy, loop.backoff()
  return write_saved_copy(name, record)
end

local function fall_back(name, spec, record)
  local app, saved = host.app(name), record.saved
  if not app or app.state ~= "failed" or not saved or saved.content == app.content then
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

-- Handles an app that has failed or is running from its saved copy. Returns the delay in ms until the next
-- attempt.
local function recover(name, spec, record)
  if record.is_failing then
    if record.retry:remaining_ms() > 0 then
      return record.retry:remaining_ms()
    end
    spec.restart = true
    host.load(name, spec)
  end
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
    spec.restart, spec.fresh, spec.is_requested = true, is_fresh, true
    return host.load(name, spec)
  end)
end

local function check_app(name, spec, record)
  if (host.app(name) or {}).kind ~= "deployed" then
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
  return save(name, app, record)
end

local function report_fallback(name, record)
  local app = host.app(name)
  host.set_problem(
    "app_fallback",
    name,
    app
        and app.kind == "fallback"
        and ('application "%s" runs its last good source, because the current one failed: %s'):format(
          name,
          record.failure
        )
      or nil
  )
end

return function()
  local specs, soonest_ms = host.configured(), nil
  for name, record in pairs(records or {}) do
    report_fallback(name, record)
  end
  if host.state().is_busy then
    return nil
  end
  update_records(specs)
  for name, spec in pairs(specs) do
    local delay_ms = check_app(name, spec, records[name])
    if delay_ms then
      soonest_ms = math.min(delay_ms, soonest_ms or delay_ms)
    end
  end
  return soonest_ms
end
