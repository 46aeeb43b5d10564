-- Derives history records by comparing successive "list" query results from the mk.apps state machine. A
-- state that begins and ends between two queries, such as a rollback that is undone immediately, is not
-- recorded.
local core = require "moonkeeper.core"
local store = require "moonkeeper.history.store"

-- All nodes observe the same deployments, so most record IDs are derived from the app version.
local function record(name, kind, version, message, fields)
  fields = fields or {}
  fields.source, fields.kind, fields.app, fields.message = "deployment", kind, name, message
  fields.id = version and ("%s/%d"):format(kind, version.restored or version.id)
  store.record(fields)
end

local function record_outcome(name, candidate)
  local history = core.request("query", "mk.apps", "history", { name = name }, { read = "local" })
  for _, version in ipairs(history and history.versions or {}) do
    local label = ("version %d of %s"):format(version.version, name)
    if version.id == candidate.id and version.state == "accepted" then
      record(name, "deploy_succeeded", version, label .. " passed its trial")
    elseif version.id == candidate.id and version.state == "failed" then
      record(
        name,
        "deploy_failed",
        version,
        ("%s was rolled back: %s"):format(label, version.failure),
        { severity = "error" }
      )
    end
  end
end

local function id_of(version)
  return version and version.id
end

local function compare(name, old, new)
  local candidate, current = new.candidate, new.current
  if old.candidate and id_of(old.candidate) ~= id_of(candidate) then
    record_outcome(name, old.candidate)
  end
  if candidate and candidate.id ~= id_of(old.candidate) then
    local message = ("the rollout of version %d of %s was started%s"):format(
      candidate.version,
      name,
      candidate.user and " by " .. candidate.user or ""
    )
    record(name, "deploy_started", candidate, message, { time_ms = candidate.wall_ms })
  end
  -- A rollback has no unique ID, so only the leader records it.
  if
    old.current
    and current
    and current.id ~= old.current.id
    and current.id ~= id_of(old.candidate)
    and core.is_leader()
  then
    record(
      name,
      "rollback",
      nil,
      ("%s was switched from version %d to version %d"):format(
        name,
        old.current.version,
        current.version
      ),
      { subject = tostring(current.version) }
    )
  end
end

local previous -- nil before the first query

---@param apps table The latest result of the query.
return function(apps)
  for name, app in pairs(apps) do
    local old = previous and previous[name] or {}
    compare(name, old, app)
    if previous and not old.current and app.current and app.current.restored then
      record(
        name,
        "rollback",
        app.current,
        ("version %d of %s was restored"):format(app.current.version, name)
      )
    end
  end
  for name, app in pairs(previous or {}) do
    local version = app.candidate or app.current
    if version and not apps[name] then
      record(name, "app_removed", version, name .. " was removed")
    end
  end
  previous = apps
end
