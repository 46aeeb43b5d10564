-- The names that a bundled script needs for itself, such as its queue name. `apps deploy` refuses a
-- version that claims a name which another app holds, and says which setting to change.
--
-- Claims never keep an app from loading. apps.manager.dry_run compares them before a rollout
-- begins.
local core = require "moonkeeper.core"

local ASK_MS = 500

---@class claims.Claim
---@field title string Identifies the name among all apps, such as `the queue "cron"`.
---@field remedy string
---@field can_share boolean? True if both apps can run, so that --trial 0 overrides the refusal.

local claims = {}

claims.SINGLETON_REMEDY = "All apps share the names of singletons, so rename one of the two"

local function topic_of(app)
  return "moonkeeper.claims." .. app
end

--- Declares the claims of this app. The function must return the claims for the current settings.
---@param list fun(): claims.Claim[]
function claims.declare(list)
  for _, claim in ipairs(list()) do
    core.declare_work { claim = claim }
  end
  core.handle(topic_of(core.info().app), function()
    local titles = {}
    for _, claim in ipairs(list()) do
      titles[claim.title] = true
    end
    return titles
  end)
end

--- Returns the set of the titles that an app on this node claims. It is empty if the app does not
--- answer.
function claims.fetch(app)
  return core.cluster_call(core.info().id, topic_of(app), nil, ASK_MS) or {}
end

local function has_singleton(app_status, name)
  for _, singleton in ipairs(app_status.singletons or {}) do
    if singleton.name == name then
      return true
    end
  end
  return false
end

--- Returns the name of an app other than `app` that has the singleton, or nil.
---@param status table The status of a node.
function claims.find_singleton_app(status, app, name)
  for _, other in ipairs(status.apps) do
    if other.app ~= app and has_singleton(other, name) then
      return other.app
    end
  end
end

return claims
