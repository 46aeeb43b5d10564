-- mk.health.trial: lets a deployed app reject its own version without raising an error. This module runs in
-- that app, except for format_failure(), which the app manager also uses.
local core = require "moonkeeper.core"

local REASON_BYTES_MAX = 8000

local trial = {}

--- Returns the text that the state machine stores as the reason for rejecting a version.
function trial.format_failure(node, reason)
  local text = ("%s: %s"):format(node, reason)
  if #text <= REASON_BYTES_MAX then return text end
  return text:sub(1, REASON_BYTES_MAX) .. " [truncated; see the node's log]"
end

local Trial = {}
Trial.__index = Trial
Trial.__name = "trial"

function Trial:fail(reason)
  if type(reason) ~= "string" then error("fail(reason): reason must be a string", 2) end
  core.log("error", "rejecting the version on trial", { version = self.version, reason = reason })
  local info = core.info()
  return core.request("propose", "mk.apps", "fail",
    { name = info.app, id = self.rollout_id, reason = trial.format_failure(info.id, reason) }, {})
end

-- A node has applied its claim before it loads the version on trial, so a local read is sufficient.
function trial.find()
  local info = core.info()
  if not info.app_version then return nil end
  local app = (core.request("query", "mk.apps", "list", nil, { read = "local" }) or {})[info.app]
  if not (app and app.rollout and app.rollout.version == info.app_version) then return nil end
  return setmetatable({ version = info.app_version, previous = app.current and app.current.version,
    rollout_id = app.rollout.id }, Trial)
end

return trial
