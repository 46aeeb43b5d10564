-- Finds the voters that can take the leadership from this node, and hands it over.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local nodes = require "moonkeeper.api.cluster.nodes"
local rule = require "moonkeeper.apps.leadership.rule"

---@class transfer.Tolerance The defects that do not disqualify a voter.
---@field failed_app boolean?
---@field startup boolean? The node is catching up, or an app is starting.
---@field wrong_clock boolean?
---@field drain boolean?

---@class transfer.Order
---@field successor string? If nil, the leader steps down.
---@field reason string
---@field log_level "info"|"warn"
---@field is_urgent boolean? Cuts the grace periods of leader-only work short.
---@field work string? The work ("APP/NAME") or the app whose failure is the reason.

-- The critical problems that a transfer.Tolerance can admit, with its field for each.
local DEFECTS = { app_failed = "failed_app", app_starting = "startup", catching_up = "startup" }

local transfer = {}

local latest -- { term, order } of the last transfer, unless it has failed

-- Returns the generation of each app that a status reply lists as running, and the number of these
-- apps. Removed apps that are still stopping are ignored.
local function index_running_apps(status, deployed)
  local apps = {}
  local count = 0
  for _, app in ipairs(status.apps) do
    local is_removed = app.kind == "deployed" and not deployed[app.app]
    if app.kind ~= "eval" and app.state ~= "failed" and not is_removed then
      apps[app.app] = app.generation
      count = count + 1
    end
  end
  return apps, count
end

-- Returns the deployed apps by name, or nil if the query fails or a rollout is in progress.
local function fetch_settled_deployments()
  if host.state().deployments == 0 then
    return {}
  end
  local apps = core.request("query", "mk.apps", "list")
  for _, app in pairs(apps or {}) do
    if app.rollout then
      return nil
    end
  end
  return apps
end

--- Returns the deployed apps and the apps that run on this node, both by name. Returns nil if they
--- are unknown or if a rollout is in progress, during which the nodes are expected to differ.
function transfer.fetch_apps()
  local deployed = fetch_settled_deployments()
  local own = core.request "status"
  if not deployed or not own then
    return nil
  end
  return deployed, (index_running_apps(own, deployed))
end

local function is_candidate(member, tolerance)
  if not member.voter or not member.online or member.is_self or nodes.is_witness(member.id) then
    return false
  end
  return tolerance.drain or not nodes.is_draining(member.id)
end

local function is_healthy_follower(status, tolerance)
  if status.role ~= "follower" or status.leader ~= core.info().id or status.disk.full then
    return false
  end
  for _, problem in ipairs(status.problems) do
    local is_tolerated = tolerance[DEFECTS[problem.code]]
    if problem.severity == "critical" and not is_tolerated then
      return false
    end
  end
  return tolerance.wrong_clock or core.clock_error_ms(status.wall_ms) == 0
end

--- Returns the other healthy voters as { id, apps, count }, starting with the voter that runs the
--- most apps. `apps` has the generation of each running app. A witness is never listed.
---@param tolerance transfer.Tolerance
function transfer.list_voters(deployed, tolerance)
  local voters = {}
  for _, member in ipairs(core.members()) do
    local status = is_candidate(member, tolerance) and core.request("status", member.id)
    if status and is_healthy_follower(status, tolerance) then
      local apps, count = index_running_apps(status, deployed)
      table.insert(voters, { id = member.id, apps = apps, count = count })
    end
  end
  table.sort(voters, function(a, b)
    return a.count > b.count
  end)
  return voters
end

--- Returns the ID of a healthy voter that runs all apps that have leader-only work on this node, or
--- nil.
function transfer.find_successor()
  local deployed, running = transfer.fetch_apps()
  if not deployed then
    return nil
  end
  local required = {}
  for _, work in ipairs(host.leader_work()) do
    if running[work.app] and not work.has_stopped then
      required[work.app] = true
    end
  end
  -- The empty transfer.Tolerance admits only voters without any defect.
  for _, voter in ipairs(transfer.list_voters(deployed, {})) do
    if rule.runs_all(voter, required) then
      return voter.id
    end
  end
  return nil
end

local function request_transfer(order)
  if not order.successor then
    return core.request "step_down"
  end
  local DEFAULT_TIMEOUT <const> = nil
  return core.request("transfer", order.successor, DEFAULT_TIMEOUT, order.is_urgent or false)
end

--- Gives up the leadership, if this node still has it, and waits for the outcome. Returns false on
--- failure.
---@param order transfer.Order
function transfer.hand_over(order)
  if not core.is_leader() then
    return true
  end
  core.log(
    order.log_level,
    "transferring leadership",
    { to = order.successor, reason = order.reason }
  )
  -- The order is stored first, because the event history looks for it as soon as this node steps
  -- down.
  latest = { term = core.status().term, order = order }
  local _, err = request_transfer(order)
  if err then
    latest = nil
    core.log("warn", "cannot transfer leadership", { to = order.successor, err = err })
  end
  return not err
end

--- Returns the order by which this node has given up its leadership of a term, or nil.
---@return transfer.Order?
function transfer.find_order(term)
  if latest and latest.term == term then
    return latest.order
  end
  return nil
end

return transfer
