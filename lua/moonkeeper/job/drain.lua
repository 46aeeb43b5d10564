-- Decides from the status replies of all members whether a draining node can be stopped. The functions have
-- no side effects; `moonkeeper drain` and c:drain in scenarios call them repeatedly.
local drain = {
  -- Delay before the first check. An older status may lack an app that started just before the drain.
  SETTLE_MS = 300,
}

local IS_STARTING = { app_starting = true, catching_up = true }

--- Returns the control record that starts or ends the drain of a node. Its name is ID/drain.
function drain.record(id, is_draining)
  if not is_draining then return { action = "undrained " .. id } end
  return { state = "draining", subject = "node " .. id, action = "started to drain " .. id,
    undo = "undrain " .. id }
end

local function add(reasons, format, ...) reasons[#reasons + 1] = format:format(...) end

-- Returns true if a voter would accept and store entries while the drained node is down.
local function supports_quorum(status)
  if not status or status.leader == "" or status.disk.full then return false end
  for _, problem in ipairs(status.problems) do
    if problem.severity == "critical" or problem.code == "catching_up" then return false end
  end
  return true
end

-- A node that is also draining may be stopped at any moment, so it does not count.
local function check_quorum(reasons, cluster, node)
  local voters, available, missing = 0, 0, {}
  for _, member in ipairs(cluster.nodes) do
    if member.voter then voters = voters + 1 end
    if member.voter and member ~= node then
      if cluster.draining[member.id] then
        add(missing, "%s is draining", member.id)
      elseif not supports_quorum(member.status) then
        add(missing, "%s is %s", member.id, member.status and "not ready" or "unreachable")
      else
        available = available + 1
      end
    end
  end
  local quorum = voters // 2 + 1
  if not node.voter or available >= quorum then return end
  add(reasons, "the cluster would lose its quorum of %d: %s", quorum,
    missing[1] and table.concat(missing, ", ") or "it has too few voters")
end

-- Returns the set of the singletons that are running on other nodes.
local function list_running_elsewhere(cluster, node)
  local running = {}
  for _, member in ipairs(cluster.nodes) do
    for _, app in ipairs(member ~= node and member.status and member.status.apps or {}) do
      for _, singleton in ipairs(app.singletons) do
        if singleton.state == "running" then running[singleton.name] = true end
      end
    end
  end
  return running
end

-- A singleton that this node could not hold anyway does not depend on the node.
local function check_singleton(reasons, singleton, running_elsewhere)
  local name, state = singleton.name, singleton.state
  if state == "running" then
    add(reasons, "singleton %s is waiting for another healthy, eligible node", name)
  elseif state == "stopping" then
    add(reasons, "singleton %s is stopping", name)
  elseif state == "standby" or state == "failing" then
    add(reasons, "singleton %s may be about to start", name)
  elseif state == "draining" and not running_elsewhere[name] then
    add(reasons, "singleton %s is not running on another node yet", name)
  end
end

local function check_app(reasons, app, version)
  local report = app.drain
  if not report then return end
  if report.version < version then return add(reasons, "app %s has not noticed the drain yet", app.app) end
  for _, reason in ipairs(report.reasons) do reasons[#reasons + 1] = reason end
  if report.count > #report.reasons then
    add(reasons, "app %s has %d more reasons to wait", app.app, report.count - #report.reasons)
  end
end

--- Returns the reasons why a node cannot be stopped yet, one sentence each.
---@param cluster { nodes: { id: string, voter: boolean, status: table? }[], draining: table<string, true> }
---@param node table The element of cluster.nodes that is being drained.
---@param version integer Version of the node's drain record.
---@return string[]
function drain.find_obstacles(cluster, node, version)
  local reasons, status = {}, node.status
  check_quorum(reasons, cluster, node)
  if not status then
    add(reasons, "%s is unreachable, so its work is unknown", node.id)
    return reasons
  end
  if status.role == "leader" then add(reasons, "%s is still the leader", node.id) end
  for _, problem in ipairs(status.problems) do
    if IS_STARTING[problem.code] then add(reasons, "%s is still starting: %s", node.id, problem.cause) end
  end
  local running_elsewhere = list_running_elsewhere(cluster, node)
  for _, app in ipairs(status.apps) do
    for _, singleton in ipairs(app.singletons) do check_singleton(reasons, singleton, running_elsewhere) end
    if app.state ~= "failed" then check_app(reasons, app, version) end
  end
  return reasons
end

return drain
