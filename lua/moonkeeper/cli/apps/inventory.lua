-- Compares the apps that the nodes report in their status replies.
local cli = require "moonkeeper.cli"
local load_problem = require "moonkeeper.apps.load_problem"
local mk = require "moonkeeper"
local survey = require "moonkeeper.cli.survey"

local POLL_MS, SWITCH_TIMEOUT_MS = 100, 60000
local STYLES = { running = "good", starting = "warn", disabled = "dim" }
local NONE = { "-", "dim" }

local inventory = {}

--- Returns the entry for an app in a node's status, or nil.
function inventory.find(status, name)
  for _, app in ipairs(status.apps) do
    if app.app == name then
      return app
    end
  end
end

-- Returns the sorted names of all apps, and the set of deployed app names. `deployed` is the initial
-- value of that set.
local function list_names(cluster, deployed)
  local names = {}
  for _, status in ipairs(cluster.statuses) do
    for _, app in ipairs(status.apps) do
      if app.kind ~= "eval" then
        deployed[app.app] = deployed[app.app] or app.kind == "deployed"
      end
    end
    for _, problem in ipairs(status.problems) do
      if problem.code == load_problem.OUTDATED then
        deployed[problem.subject] = true
      end
    end
  end
  for name in pairs(deployed) do
    names[#names + 1] = name
  end
  table.sort(names)
  return names, deployed
end

local function is_outdated(status, name)
  for _, problem in ipairs(status.problems) do
    if problem.code == load_problem.OUTDATED and problem.subject == name then
      return true
    end
  end
  return false
end

-- Returns { app, node, state, kind, version, hash, source }. The last four fields are set if the app is
-- loaded.
local function describe(node, name, is_deployed)
  local app = node.status and inventory.find(node.status, name)
  if app then
    return {
      app = name,
      node = node.id,
      state = app.state,
      kind = app.kind,
      hash = app.hash,
      source = app.path,
      version = app.kind == "deployed" and app.version or nil,
    }
  end
  if node.status and is_outdated(node.status, name) then
    return { app = name, node = node.id, state = "outdated" }
  end
  local is_disabled = node.status and is_deployed and not node.status.deployed_apps
  local state = is_disabled and "disabled" or node.status and "missing" or "unreachable"
  return { app = name, node = node.id, state = state }
end

-- Returns a description such as "version 2 (1a2b3c4d) on n1, n2" for each variant of an app.
local function list_variants(cluster, name, is_deployed)
  local labels, nodes = {}, {}
  for _, node in ipairs(cluster.nodes) do
    local entry = describe(node, name, is_deployed)
    local label = entry.version and ("version %d (%s)"):format(entry.version, entry.hash)
      or entry.hash and ("%s (%s)"):format(entry.kind, entry.hash)
      or entry.state == "missing" and "missing"
    if label and not nodes[label] then
      labels[#labels + 1], nodes[label] = label, {}
    end
    if label then
      table.insert(nodes[label], node.id)
    end
  end
  for i, label in ipairs(labels) do
    labels[i] = label .. " on " .. table.concat(nodes[label], ", ")
  end
  return labels
end

--- Prints a warning for each app that is not the same on all reachable nodes.
function inventory.print_differences(cluster)
  local names, deployed = list_names(cluster, {})
  for _, name in ipairs(names) do
    local variants = list_variants(cluster, name, deployed[name])
    if #variants > 1 then
      cli.alert(
        "warn",
        'application "%s" differs between nodes: %s',
        name,
        table.concat(variants, "; ")
      )
      cli.printf(
        "  try: %s",
        deployed[name] and "moonkeeper apps list; this is expected during a rollout"
          or "moonkeeper apps deploy instead of the configuration file, to run the same app on every node"
      )
    end
  end
end

--- Prints a note for each app whose handlers have failed on unauthenticated requests. Anyone can cause these
--- errors, so they are not health problems, but they can also mean that a route is broken.
function inventory.print_anonymous_errors(cluster)
  for _, name in ipairs((list_names(cluster, {}))) do
    local count = 0
    for _, status in ipairs(cluster.statuses) do
      local app = inventory.find(status, name)
      count = count + (app and app.anonymous_errors or 0)
    end
    if count > 0 then
      cli.printf(
        'note: application "%s" has failed on %d unauthenticated %s',
        name,
        count,
        count == 1 and "request" or "requests"
      )
      cli.printf("  try: moonkeeper apps logs %s", name)
    end
  end
end

-- Returns the deployed apps, indexed by name. The result is empty unless the user is an administrator.
local function fetch_deployments(cluster)
  local apps = cluster.leader and cli.request_machine("query", "mk.apps", "list")
  return apps and cli.decode(apps) or {}
end

local function to_row(entry)
  return {
    entry.app,
    entry.node,
    entry.kind or NONE,
    entry.version or NONE,
    entry.hash or NONE,
    { entry.state, STYLES[entry.state] or "bad" },
    entry.source or NONE,
  }
end

-- Prints a line for each rollout, and for each app that is stored but has no version to run.
local function print_unsettled(deployments)
  local lines = {}
  for name, app in pairs(deployments) do
    if app.rollout then
      lines[#lines + 1] = ("%s: version %d is being rolled out"):format(name, app.rollout.version)
    elseif not app.current then
      lines[#lines + 1] = name
        .. ": no version has passed its trial; see apps history or apps remove"
    end
  end
  table.sort(lines)
  for _, line in ipairs(lines) do
    print(line)
  end
end

function inventory.list()
  local cluster, entries, wanted = survey.collect(), mk.array {}, {}
  local deployments = fetch_deployments(cluster)
  for name, app in pairs(deployments) do
    wanted[name] = (app.current or app.rollout) and true
  end
  local names, deployed = list_names(cluster, wanted)
  for _, name in ipairs(names) do
    if cli.output == "simple" then
      print(name)
    end
    for _, node in ipairs(cluster.nodes) do
      entries[#entries + 1] = describe(node, name, deployed[name])
    end
  end
  if cli.output == "json" then
    cli.print(entries)
  end
  if cli.output ~= "table" then
    return
  end
  if #entries == 0 then
    print "There are no apps. To add one: moonkeeper apps deploy NAME FILE"
  else
    cli.print_list(entries, "APP|NODE|KIND|>VERSION|HASH|STATE|SOURCE", to_row)
  end
  print_unsettled(deployments)
end

local function runs_version(status, name, version)
  local app = inventory.find(status, name)
  if not app or app.kind ~= "deployed" then
    return not version or not status.deployed_apps
  end
  return app.version == version and app.state == "running"
end

-- Returns the reason why a node cannot run the given app version, or nil if no such reason is known.
local function find_failure_reason(status, name, version)
  for _, problem in ipairs(version and status.problems or {}) do
    if load_problem.matches(problem, name, version) then
      return problem.cause
    end
  end
  return status.quarantine and "the node is quarantined"
    or status.stuck and "the node is stuck"
    or nil
end

local function check_not_replaced(name, version)
  local app = cli.request_machine("query", "mk.apps", "history", { name = name })
  if not app then
    return
  end
  local current = cli.decode(app).current
  if current and current.version == version then
    return
  end
  cli.fail(
    "conflict",
    ('version %d of "%s" has already been replaced'):format(version, name),
    "moonkeeper apps history " .. name
  )
end

--- Waits until the reachable nodes run the given version of a deployed app or, if `version` is nil, have
--- stopped the app. Prints a note for each node that has not switched. Exits if the version is replaced.
---@return boolean switched True if all reachable nodes have switched.
function inventory.await_version(name, version)
  local deadline_ms = cli.now_ms() + SWITCH_TIMEOUT_MS
  while true do
    local cluster, notes, is_waiting, switched = survey.try_collect(), {}, false, true
    for _, node in ipairs(cluster and cluster.nodes or {}) do
      if not node.status then
        notes[#notes + 1] = node.id .. ": unreachable; it will catch up when it returns"
      elseif not runs_version(node.status, name, version) then
        local obstacle = find_failure_reason(node.status, name, version)
        notes[#notes + 1] = ("%s: %s"):format(
          node.id,
          obstacle or "has not switched yet; see its log"
        )
        switched, is_waiting = false, is_waiting or not obstacle
      end
    end
    if cluster and not is_waiting or cli.now_ms() >= deadline_ms then
      for _, note in ipairs(notes) do
        cli.note("  " .. note)
      end
      return cluster ~= nil and switched
    end
    if cluster and version then
      check_not_replaced(name, version)
    end
    cli.sleep(POLL_MS)
  end
end

return inventory
