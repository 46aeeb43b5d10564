-- Control loop that monitors the mk.apps state machine and runs a separate loop for each deployed app.
local controls = require "moonkeeper.job.controls"
local core = require "moonkeeper.core"
local declarations = require "moonkeeper.apps.declarations"
local host = require "moonkeeper.apps.host"
local job_output = require "moonkeeper.apps.job_output"
local loop = require "moonkeeper.apps.loop"
local names = require "moonkeeper.names"
local nodes = require "moonkeeper.job.nodes"
local restarts = require "moonkeeper.apps.restarts"

local CRASHES_FILE, WITNESS_FILE = ".mk-app-crashes", ".mk-witness"
local CRASHES_MAX, CRASH_WINDOW_MS, CRASH_DELAY_MS = 3, 1000, 5000
local RELOAD_POLL_MS = 20
local WITNESS_STOP_MS = 300000 -- A witness does not know the stop_ms of the services.

local desired = {} -- Result of the "list" query.
local deployments_seen = 0
local instances = {} -- Apps with a running control loop, indexed by name.
local participants = {} -- Indexed like instances.
local has_started = false
-- A restarted node can become the leader before it has read its role, so the role is also kept in a file.
local has_witness_file -- nil until it has been read
local was_witness -- according to the view, when the apps were last read

-- Delays the start of deployed apps if the node has repeatedly exited soon after starting those apps.
-- The delay keeps the cluster available long enough for a rollback to be committed.
local function delay_after_crashes()
  local crashes = tonumber(core.fs.read(CRASHES_FILE) or "", 10) or 0
  if crashes >= CRASHES_MAX then
    host.set_problem(
      "app_crash_loop",
      "",
      ("deployed apps are delayed: the node exited soon after starting them %d times"):format(
        crashes
      )
    )
    core.sleep(CRASH_DELAY_MS)
    host.set_problem("app_crash_loop", "", nil)
  end
  core.fs.write(CRASHES_FILE, tostring(crashes + 1))
  core.spawn_work(function()
    core.sleep(CRASH_WINDOW_MS)
    core.fs.write(CRASHES_FILE, "0")
  end)
end

local function serve_restart(instance)
  restarts.serve(instance.name, function(is_fresh)
    local app = desired[instance.name] or {}
    if app.rollout or not app.current then
      return false, "it is being deployed or removed; try again later"
    end
    return instance:try_load(app.current, { restart = true, fresh = is_fresh })
  end)
end

local function spawn_app_loop(name)
  local instance = require("moonkeeper.apps.instance").new(name)
  local participant = require("moonkeeper.apps.participant").new(instance)
  instances[name], participants[name] = instance, participant
  loop.spawn("application " .. name, function()
    if instance:app() then
      serve_restart(instance)
    end
    local app = desired[name]
    if app and app.rollout then
      return participant:step(app)
    end
    local delay_ms = instance:converge(app and app.current)
    if app or instance:app() then
      return delay_ms
    end
    instances[name], participants[name] = nil, nil
    host.notify() -- The app may have been deployed again in the meantime.
    return loop.STOP
  end)
  return instance
end

-- Returns the outcome of a reload for one app, or nil if this node does not have to run the app.
local function await_reload(name, after, reloads, deadline_ms)
  while desired[name] and instances[name] and host.state().deployed_apps do
    if not (desired[name].current or desired[name].rollout) or instances[name].is_waiting then
      return nil
    end
    local outcome, err = instances[name]:find_reload_outcome(after, reloads)
    if not outcome and core.now_ms() >= deadline_ms then
      outcome, err = "failed", "the reload is still waiting for a rollout or for work to stop"
    end
    if outcome then
      local app = instances[name]:app()
      local generation = app and app.state ~= "failed" and app.generation or 0
      return { app = name, outcome = outcome, error = err, generation = generation }
    end
    core.sleep(RELOAD_POLL_MS)
  end
end

-- The loops follow a reload only after the RPC method "reload" has replied. By then, another client may have
-- started a further reload, so each client passes the reload count that it has read beforehand.
core.handle(host.INSPECT_PREFIX .. "app_reloads", function(params)
  local outcomes, after, reloads = core.array {}, params[2].after, host.state().reloads
  if not after then
    return { reloads = reloads }
  end
  local deadline_ms = core.now_ms() + params[2].timeout_ms * 0.9 -- leaves time for the reply
  while deployments_seen == 0 and host.state().is_catching_up do
    if core.now_ms() >= deadline_ms then
      return nil,
        core.error("rejected", "the node has not started its deployed apps; see moonkeeper status")
    end
    core.sleep(RELOAD_POLL_MS)
  end
  for _, name in ipairs(names.sorted_keys(desired)) do
    outcomes[#outcomes + 1] = await_reload(name, after, reloads, deadline_ms)
  end
  return { reloads = reloads, apps = outcomes }
end)

loop.spawn("declared work", function()
  if deployments_seen == 0 then
    return nil
  end
  local present = {}
  for name, instance in pairs(instances) do
    local app = host.state().deployed_apps and desired[name] or {}
    if app.current or app.candidate or instance:app() then
      present[name] = instance
    end
  end
  return declarations(present)
end)

local function list_witnessed_apps()
  return nodes.is_witness() and names.sorted_keys(desired) or {}
end

-- The view of the nodes can lag behind the list of apps, and a witness must not load an app even briefly.
local function update_role()
  local key = controls.key("node", core.info().id .. "/witness")
  local item = core.request("query", "kv", "get", { key = key }, { read = "local" })
  if not item then
    return false
  end
  local is_witness = (controls.read(item.value) or {}).state ~= nil
  host.set_witness(is_witness)
  if is_witness then
    require("moonkeeper.job.shutdown").allow(WITNESS_STOP_MS, list_witnessed_apps)
  end
  if is_witness ~= has_witness_file and core.fs.write(WITNESS_FILE, tostring(is_witness)) then
    has_witness_file = is_witness
  end
  return true
end

return function()
  if has_witness_file == nil then
    has_witness_file = core.fs.read(WITNESS_FILE) == "true"
    was_witness = has_witness_file
    host.set_witness(was_witness)
  end
  local deployments, is_witness = host.state().deployments, nodes.is_witness()
  if deployments ~= deployments_seen or is_witness ~= was_witness then
    -- The read is linearizable, so a node never runs a superseded app version while replaying its log.
    local apps, err = core.request("query", "mk.apps", "list")
    if err and err.reason == "unknown_machine" then
      apps = {}
    end
    if not apps then
      return loop.RETRY_MS
    end
    if not update_role() then
      return loop.RETRY_MS
    end
    if host.state().event_history then
      require "moonkeeper.history.deployments"(apps)
    end
    if not has_started and next(apps) and host.state().deployed_apps then
      has_started = true
      delay_after_crashes()
      return 0
    end
    desired, deployments_seen, was_witness = apps, deployments, is_witness
    if deployments > 0 then
      job_output.discard_purged()
    end
    host.notify()
  end
  local is_starting, has_rollout = false, false
  for name, app in pairs(desired) do
    local instance = instances[name] or spawn_app_loop(name)
    is_starting = is_starting or app.current and not instance:has_started()
    has_rollout = has_rollout or app.rollout ~= nil
    if app.rollout and instance.is_loading then
      participants[name]:keep_turn(app.rollout)
    end
  end
  if is_starting then
    return loop.RETRY_MS
  end
  if deployments > 0 then
    host.mark_caught_up()
  end
  if has_rollout then
    return loop.RETRY_MS
  end
end
