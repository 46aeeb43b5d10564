-- moonkeeper services: gives orders to the bundled script `service` (service.orders), and follows their
-- effect in the states of its singletons.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local mk = require "moonkeeper"
local singletons = require "moonkeeper.cli.singletons"
local survey = require "moonkeeper.cli.survey"

local POLL_MS, ACCEPT_MS = 100, 15000 -- ACCEPT_MS exceeds the longest backoff.
local STYLES = { running = "good", starting = "warn", stopping = "warn", stopped = "warn",
  unmanaged = "warn" }

-- The holder of a stopped service is idle. Without a holder, the order alone keeps the service stopped.
local function find_state(entry, order, pin, statuses)
  if pin then return pin.is_complete and "unmanaged" or "unconfirmed" end
  if not entry.holder then return order.state == "stopped" and "stopped" or "not running" end
  for _, status in ipairs(statuses) do
    for _, app in ipairs(status.id == entry.holder and status.apps or {}) do
      for _, own in ipairs(app.singletons) do
        if own.name == entry.name and own.token == entry.token and STYLES[own.state] then
          return own.state == "running" and own.is_idle and "stopped" or own.state
        end
      end
    end
  end
  return "unconfirmed"
end

local function collect(cluster)
  local orders, services = control.try_list("service", "local") or {}, mk.array {}
  local pins = control.try_list("service-pin", "local") or {}
  for _, entry in ipairs(singletons.collect(cluster.statuses)) do
    local name = entry.name:match "^service/(.*)"
    local order, pin = orders[name] or {}, pins[name]
    services[#services + 1] = name and { name = name, state = find_state(entry, order, pin, cluster.statuses),
      node = pin and pin.node or entry.holder, token = entry.token, failure = entry.failure,
      ordered_by = order.state and order.user }
  end
  return services
end

local function list()
  cli.print_list(collect(survey.collect()), "SERVICE|STATE|NODE|LAST FAILURE", function(service)
    local by, failure = service.ordered_by and (" (by %s)"):format(service.ordered_by) or "", service.failure
    return { service.name, { service.state .. by, STYLES[service.state] or "bad" }, service.node or "-",
      failure and ("%s: %s"):format(failure.node, failure.reason) or "-" }
  end)
end

local function refuse(verb, name, reason, hint)
  cli.fail("rejected", ("cannot %s %s: %s"):format(verb, name, reason), hint or "moonkeeper status")
end

-- Returns the service once it is stopped or unmanaged, or once it has started and stayed up.
local function wait_for_effect(verb, old, commit_index)
  local known_failure, token, since_ms = old.failure and old.failure.token or 0, nil, nil
  -- A node that is just starting reports the failures of earlier holders only later.
  known_failure = math.max(known_failure, (old.token or commit_index) - 1)
  return control.wait(ACCEPT_MS, POLL_MS, function()
    local cluster = survey.try_collect()
    local service = cluster and cli.find_named(collect(cluster), old.name) or {}
    local state, failure = service.state, service.failure
    if verb == "stop" then return state == "stopped" and service or nil, state == "stopping" end
    if failure and failure.token > known_failure then
      refuse(verb, old.name, ("it has failed on %s: %s"):format(failure.node, failure.reason))
    end
    if verb == "unmanage" then
      local refusal = cluster and not service.ordered_by and (control.get("service", old.name) or {}).refusal
      if refusal then refuse(verb, old.name, refusal) end
      return state == "unmanaged" and service or nil, state == "starting"
    end
    if state ~= "running" or verb == "restart" and service.token == old.token then
      token = nil
      return nil, state == "starting" or state == "stopping"
    end
    if token ~= service.token then token, since_ms = service.token, cli.now_ms() end
    return cli.now_ms() - since_ms >= control.STABLE_MS and service or nil, true
  end) or cli.fail("timeout", ("the order to %s %s is in effect, but no node has carried it out yet")
    :format(verb, old.name), "moonkeeper status")
end

local function is_candidate(cluster, name, node)
  local entry = cli.find_named(singletons.collect(cluster.statuses), "service/" .. name)
  return entry and entry.states[node] ~= nil
end

-- A host that answers is never bypassed, because it may still be stopping the service.
local function manage(name, pin, cluster, is_forced)
  local action = "resumed managing the service " .. name
  local function is_confirmed() return not control.get("service-pin", name) or nil end
  control.set("service", name, { action = action })
  if not pin then return end
  if is_candidate(cluster, name, pin.node) then
    if control.wait(ACCEPT_MS + pin.confirm_ms, POLL_MS, is_confirmed) then return end
    cli.fail("timeout", ("%s stays unmanaged: %s was running, but has not confirmed"):format(name, pin.node),
      "moonkeeper status; to use --force, turn that host off first")
  end
  if is_forced then
    return control.set("service", name, { action = action .. " by force", is_forced = true })
  end
  if control.wait(ACCEPT_MS, POLL_MS, is_confirmed) then return end
  cli.fail("timeout", ("%s stays unmanaged until %s confirms the order"):format(name, pin.node),
    ("start that node, or make sure that its host is off and run moonkeeper services manage %s --force")
      :format(name))
end

local function has_effect(verb, state, pin, service)
  if verb == "stop" then return state ~= "stopped" end
  if verb == "start" then return state ~= nil or service.state ~= "running" end
  if verb == "unmanage" then return state ~= "unmanaged" end
  return verb == "restart" or state == "unmanaged" or pin ~= nil
end

local function order(verb, name, flags)
  local state = (control.get("service", name) or {}).state -- This read also brings the node up to date.
  local cluster = survey.collect()
  local service = cli.find_named(collect(cluster), name)
  local pin = control.get("service-pin", name)
  local is_unmanaged = state == "unmanaged" or pin
  if pin and not service then
    refuse(verb, name, ("it is unmanaged on %s, but no running app has it"):format(pin.node),
      "deploy the service again with the same parts: " .. tostring(pin.parts))
  end
  -- An order outlasts the removal of a service, and must remain revocable.
  if not service and not (state and (verb == "start" or verb == "manage")) then
    cli.fail("not_found", ("cannot %s %s: there is no such service"):format(verb, name),
      "moonkeeper services list")
  elseif verb == "manage" and not is_unmanaged and state == "stopped" then
    verb = "stop" -- The service is already managed, and stays stopped.
  elseif verb == "manage" and state ~= "stopped" then
    manage(name, pin, cluster, flags.force)
  elseif is_unmanaged and verb ~= "unmanage" then
    refuse(verb, name, "it is unmanaged", "moonkeeper services manage " .. name)
  elseif verb == "stop" then
    control.set("service", name, { action = "stopped the service " .. name, state = "stopped",
      subject = "service " .. name, undo = "services start " .. name })
  elseif verb == "start" then
    control.set("service", name, { action = "started the service " .. name })
  elseif state == "stopped" then
    refuse(verb, name, "it is stopped", "moonkeeper services start " .. name)
  elseif service.state ~= "running" and service.state ~= "starting" and not is_unmanaged then
    refuse(verb, name, "it is " .. service.state)
  elseif verb == "unmanage" then
    control.set("service", name, { action = "stopped managing the service " .. name, state = "unmanaged",
      subject = "service " .. name, undo = "services manage " .. name, token = service.token })
  else
    control.set("service", name .. "/restart",
      { action = "restarted the service " .. name, token = service.token })
  end
  local changed = has_effect(verb, state, pin, service)
  service = service and wait_for_effect(verb, service, cluster.contacted.commit_index)
    or { name = name, state = "removed" }
  service.changed = changed
  cli.confirm(service, "%s is %s%s", name, service.state,
    verb ~= "stop" and service.node and " on " .. service.node or "")
end

local function order_command(verb, summary, about, flags)
  return { name = verb, arguments = "NAME", min = 1, max = 1, summary = summary, about = about, flags = flags,
    run = function(args, given) order(verb, args[1], given) end }
end

return {
  synopsis = "services list|stop|start|restart|manage|unmanage ...",
  about = "Manage the groups of addresses and systemd units that the bundled service script runs. To move a "
    .. "service, run moonkeeper singletons move service/NAME.",
  { name = "list", summary = "list services with their state and node", run = list,
    about = "List each service with its state, its holder and its latest failure." },
  order_command("stop", "stop a service until it is started again",
    "Stop the units, remove the addresses and wait. The service stays stopped through failovers and "
    .. "deployments."),
  order_command("start", "start a stopped service", "Start a service and wait until it has been up for 2 s."),
  order_command("restart", "restart a service on the same node",
    "Stop a service gracefully, start it again and wait until it has been up for 2 s."),
  order_command("unmanage", "leave a service on its host for maintenance",
    "Stop monitoring a service. It stays on its host and starts nowhere else, even while moonkeeper is "
    .. "stopped or has no quorum."),
  order_command("manage", "end the maintenance of a service",
    "Wait until the host of an unmanaged service has confirmed, and the service has been up for 2 s. Units "
    .. "that are running are not restarted.",
    { { "force", nil, "bypass a silent host; the service runs twice unless it is off (requires admin)" } }),
}
