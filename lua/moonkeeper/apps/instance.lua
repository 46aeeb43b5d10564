-- Loads and unloads the versions of one deployed app on this node.
local control_keys = require "moonkeeper.job.control_keys"
local core = require "moonkeeper.core"
local hook_starts = require "moonkeeper.apps.hook_starts"
local host = require "moonkeeper.apps.host"
local load_problem = require "moonkeeper.apps.load_problem"
local loop = require "moonkeeper.apps.loop"
local outdated = require "moonkeeper.apps.outdated"
local references = require "moonkeeper.apps.references"

-- Fields:
--   loaded_id  ID of the version that was last loaded successfully
--   retry      retry backoff; reset when wanted_id (a version ID) or retry_reloads (a reload count) changes
--   reloads    the node's reload count when references were last resolved
--   change     { reloads, outcome } for the latest reload that has had an effect
--   failed     { reloads, error } for the latest attempt to load an accepted version, if it has failed
--   has_tried  true after the first attempt to load an accepted version
--   is_waiting true if the accepted version is outdated, so that retries are futile
--   is_loading true while the host replaces the app, which includes the old version's grace periods
--   restarts   the node's forced-reload count at the last successful load
local Instance = {}
Instance.__index = Instance

function Instance.new(name)
  return setmetatable({ name = name }, Instance)
end

--- Returns the result of host.app() if a version of the app is loaded, or nil.
function Instance:app()
  local app = host.app(self.name)
  return app and app.kind == "deployed" and app or nil
end

--- Returns true if this process has tried to start the app, or if deployed apps are disabled on this node.
function Instance:has_started()
  return self.has_tried or self.loaded_id or not host.state().deployed_apps
end

--- Returns this node's ID and labels, for references.resolve().
function Instance.describe_node()
  local id = core.info().id
  local args = { key = control_keys.path("node", id .. "/labels") }
  local item, err = core.request("query", "kv", "get", args, { read = "local" })
  if err then
    error(err)
  end
  return { id = id, labels = (control_keys.read(item and item.value) or {}).labels }
end

local function build_spec(name, version, bundle, is_running)
  -- Once a version is accepted, a job without its secret must not keep the app's other jobs from starting.
  -- If they are running already, a failed reload leaves them and the previous values in place.
  local is_trial = version.state == "trial"
  local is_strict = is_trial or is_running
  local config, secrets = references.resolve(
    bundle.config,
    core.fs.read,
    is_strict and Instance.describe_node or nil,
    name
  )
  local values = references.list_values(name)
  for i, value in ipairs(values) do
    values[i] = core.msgpack.encode(value)
  end
  return {
    kind = "deployed",
    version = version.version,
    hash = version.hash,
    path = bundle.path,
    files = core.msgpack.encode(bundle.files),
    lint = is_trial,
    config = core.msgpack.encode(config),
    secrets = secrets,
    secret_values = secrets and table.concat(values),
  }
end

function Instance:replace(spec)
  self.is_loading = true
  local _ <close> = setmetatable({}, {
    __close = function()
      self.is_loading = false
    end,
  })
  return host.load(self.name, spec)
end

local function describe_change(old, new)
  if not old or not new then
    return "started"
  end
  if old.serial ~= new.serial then
    return "reloaded"
  end
  return old.content ~= new.content and "reconfigured" or nil
end

-- Makes one attempt to load a version. Returns the results of host.load(), in which the role can also be
-- "outdated".
function Instance:try_load(version, options)
  if host.app(self.name) and not self:app() then
    return false, "the node's configuration file defines an app with the same name"
  end
  local index = hook_starts.find(self.name, version)
  local state = host.state(self.name)
  local encoded = index
    and not state.is_busy
    and core.request("query", "mk.apps", "bundle", { id = version.id }, { read = "local" })
  if not encoded then
    return false
  end
  local bundle = core.msgpack.decode(encoded)
  if type(bundle) ~= "table" or type(bundle.path) ~= "string" then
    return false, "its bundle is malformed"
  end
  if outdated.has_source(bundle) then
    return false, outdated.REASON, "outdated"
  end
  local is_running = self.loaded_id == version.id and self:app() and self:app().state ~= "failed"
  local ok, spec = pcall(build_spec, self.name, version, bundle, is_running)
  if not ok then
    return false, tostring(spec)
  end
  spec.restart, spec.fresh = options.restart or self.restarts ~= state.restarts, options.fresh
  spec.index = index
  local old = self:app()
  local loaded, failure, role = self:replace(spec)
  local outcome = loaded and self.reloads ~= state.reloads and describe_change(old, self:app())
  if outcome then
    self.change = { reloads = state.reloads, outcome = outcome }
  end
  if loaded then
    self.loaded_id, self.reloads, self.restarts = version.id, state.reloads, state.restarts
  end
  if failure and outdated.has_settings(bundle, failure) then
    role = "outdated"
  end
  return loaded, failure, role
end

function Instance:unload()
  if self:app() and self:replace(nil) then
    self.loaded_id = nil
  end
end

--- Loads a version, for a trial, a rollback, or because this node has missed its rollout. The outgoing
--- version cannot prevent this. If loading fails anyway, the outgoing version keeps running, unless it is
--- being rolled back.
---@param version table Version record from the mk.apps state machine.
---@return boolean loaded
---@return string? failure Error and traceback. Nil if the attempt could not be made and should be repeated.
---@return string? role As for try_load().
function Instance:load(version)
  local app, outgoing_id = self:app(), self.loaded_id
  local is_rollback = app and outgoing_id and outgoing_id > version.id
  local has_failed = is_rollback and app.last_error ~= nil and not app.reload_failed
  local loaded, failure, role = self:try_load(version, { restart = has_failed })
  if not failure then
    return loaded
  end
  -- No trial has exercised the outgoing version's mk.on_reload callback. An accepted version has passed its
  -- trial, but perhaps as the successor of another version, whose mk.saved had a different form.
  local is_untested_successor = version.state ~= "trial" and outgoing_id ~= version.id
  if is_rollback then
    self:unload()
  elseif role == "cause" or role == "input" and is_untested_successor then
    core.log(
      "warn",
      "starting the new version without the state of the old one",
      { name = self.name, err = failure }
    )
  else
    return false, failure, role
  end
  return self:try_load(version, { fresh = true })
end

-- Reports that a version waits for a new deployment or, without arguments, that none does.
function Instance:set_waiting(version, failure)
  self.is_waiting = version ~= nil
  if not version then
    return host.set_problem(load_problem.OUTDATED, self.name, nil)
  end
  host.set_problem(load_problem.OUTDATED, self.name, outdated.describe(self.name, version, failure))
end

function Instance:set_failure(version, failure)
  host.set_problem(
    load_problem.FAILED,
    self.name,
    failure and load_problem.format_cause(load_problem.FAILED, self.name, version.version, failure)
  )
end

--- Performs the next step required to run an accepted version, or to stop the app if version is nil.
---@return integer? delay_ms Time until the next step is due.
function Instance:converge(version)
  local state, app = host.state(), self:app()
  if not version or not state.deployed_apps then
    self:set_failure(nil)
    self:set_waiting(nil)
    return self:unload()
  end
  if self.is_waiting and self.wanted_id == version.id then
    return self:unload()
  end
  self:set_waiting(nil)
  if self.wanted_id ~= version.id or self.retry_reloads ~= state.reloads then
    self.wanted_id, self.retry_reloads, self.retry = version.id, state.reloads, loop.backoff()
  end
  local is_loaded = app and app.state ~= "failed" and self.loaded_id == version.id
  -- Reloading the current version does not restart the app, but clears the error left by a failed rollout.
  if is_loaded and self.reloads == state.reloads and not app.reload_failed then
    return self:set_failure(nil)
  end
  if self.retry:remaining_ms() > 0 then
    return self.retry:remaining_ms()
  end
  local loaded, failure, role = self:load(version)
  if not loaded and not failure then
    return loop.RETRY_MS
  end
  self.has_tried = true
  if role == "outdated" then
    self:set_failure(nil)
    self:set_waiting(version, failure)
    return self:unload()
  end
  self.failed = failure
    and { reloads = state.reloads, error = failure:gsub("\nstack traceback:.*", "") }
  self:set_failure(version, failure)
  return self.retry:postpone()
end

--- Returns the combined outcome and the error of the node's reloads `after` + 1 to `reloads`, in the terms of
--- `moonkeeper apps reload`, or nil if the last one is pending.
function Instance:find_reload_outcome(after, reloads)
  if self.reloads and self.reloads >= reloads then
    return self.change and self.change.reloads > after and self.change.outcome or "unchanged"
  end
  if self.failed and self.failed.reloads >= reloads then
    return "failed", self.failed.error
  end
end

--- Like load(), but for a version that is in its trial period. A later call to converge() restores the
--- accepted version without delay.
function Instance:load_candidate(version)
  self.wanted_id = nil
  self:set_waiting(nil)
  return self:load(version)
end

return Instance
