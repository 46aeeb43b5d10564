-- mk.health.trial and mk.health.on_trial_end: let a deployed app reject its own version without
-- raising an error, and postpone its acceptance. This module runs in that app, except for
-- format_failure() and ask_for_delay(), which the app manager uses.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"

local NO_ARGS <const> = nil

local REASON_BYTES_MAX = 8000

local trial = {}

-- A traceback without a line of the app does not help its author. The node's log still has it.
local function strip_internal_traceback(reason)
  local message, frames = reason:match "^(.-)\nstack traceback:(.*)"
  if not message then
    return reason
  end
  for file in frames:gmatch "\n\t([^\n]-):%d+: " do
    if not file:find "^moonkeeper/" then
      return reason
    end
  end
  return message
end

--- Returns the text that the state machine stores as the reason for rejecting a version.
function trial.format_failure(node, reason)
  local text = ("%s: %s"):format(node, strip_internal_traceback(reason))
  if #text <= REASON_BYTES_MAX then
    return text
  end
  return text:sub(1, REASON_BYTES_MAX) .. " [truncated; see the node's log]"
end

-- A trial has the `version` on trial, the number of the `previous` version, its duration
-- `period_ms`, and the `rollout_id`. Rollouts are stored in the state machine "mk.apps".
local Trial = {}
Trial.__index = Trial
Trial.__name = "trial"

--- Rejects the version for the whole cluster.
function Trial:fail(reason)
  if type(reason) ~= "string" then
    error("fail(reason): reason must be a string", 2)
  end
  core.log("error", "rejecting the version on trial", { version = self.version, reason = reason })
  local info = core.info()
  return core.request(
    "propose",
    "mk.apps",
    "fail",
    { name = info.app, id = self.rollout_id, reason = trial.format_failure(info.id, reason) },
    {} -- no options
  )
end

--- Returns the trial of the calling app's version, or nil if that version is not on trial or the
--- query fails. A node loads such a version only after it has applied the entry with which it joins
--- the rollout, so a local read suffices.
function trial.find()
  local info = core.info()
  if not info.app_version then
    return nil
  end
  local apps = core.request("query", "mk.apps", "list", NO_ARGS, { read = "local" }) or {}
  local app = apps[info.app]
  local is_on_trial = app and app.rollout and app.rollout.version == info.app_version
  if not is_on_trial then
    return nil
  end
  return setmetatable({
    version = info.app_version,
    previous = app.current and app.current.version,
    period_ms = app.rollout.trial_ms,
    rollout_id = app.rollout.id,
  }, Trial)
end

--- Returns whether the calling app's version with this number has failed its trial, or nil and an
--- error.
function trial.is_rejected(number)
  local app, err = core.request(
    "query",
    "mk.apps",
    "history",
    { name = core.info().app },
    { read = "local" }
  )
  if not app then
    if err.code == "not_found" then
      return false
    end
    return nil, err
  end
  for _, version in ipairs(app.versions or {}) do
    if version.version == number then
      return version.state == "failed"
    end
  end
  return false
end

-- ---- the end of the trial -----------------------------------------------------------------------

local checks = {}

local function topic_of(app)
  return "moonkeeper.trial." .. app
end

-- Answers ask_for_delay() with the first reason that a function of on_trial_end returns, or with
-- false.
local function run_checks()
  local current = trial.find()
  if not current then
    return "the app cannot read the state of its trial"
  end
  for _, fn in ipairs(checks) do
    local reason = callback.call(fn, current)
    if reason then
      return tostring(reason)
    end
  end
  return false
end

--- Implements mk.health.on_trial_end(). fn(trial) is called before the version is accepted, and can
--- return a reason to delay that. The first registration installs the handler that ask_for_delay()
--- calls.
function trial.on_end(fn)
  if type(fn) ~= "function" then
    error("on_trial_end(fn): fn must be a function", 2)
  end
  checks[#checks + 1] = fn
  if #checks == 1 then
    core.handle(topic_of(core.info().app), run_checks)
  end
end

--- Returns the reason why an app on this node does not want its version to be accepted yet, or nil.
function trial.ask_for_delay(app, timeout_ms)
  local reason, err = core.cluster_call(core.info().id, topic_of(app), NO_ARGS, timeout_ms)
  if not err then
    return reason or nil
  end
  if err.code ~= "not_found" then -- `not_found` means that the app has not called on_trial_end.
    return "the app has not answered: " .. err.code
  end
end

return trial
