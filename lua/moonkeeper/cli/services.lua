-- moonkeeper services: a view of the singletons of the bundled script `service`, and the orders for
-- maintenance (service.orders).
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local survey = require "moonkeeper.cli.survey"
local View = require "moonkeeper.cli.singleton_view"

local POLL_MS, ACCEPT_MS = 100, 15000

local view = View.new("service", require "moonkeeper.cli.script" "service")

local function refuse(verb, name, reason, hint)
  cli.fail("rejected", ("cannot %s %s: %s"):format(verb, name, reason), hint or "moonkeeper status")
end

local function is_candidate(cluster, name, node)
  local entry = cli.find_named(View.merge(cluster.statuses), "service/" .. name)
  return entry and entry.states[node] ~= nil
end

-- A host that answers is never bypassed, because it may still be stopping the service.
local function manage(name, pin, cluster, is_forced)
  local action = "resumed managing the service " .. name
  local function is_confirmed()
    return not control.get("service-pin", name) or nil
  end
  control.set("service", name, { action = action })
  if not pin then
    return
  end
  if is_candidate(cluster, name, pin.node) then
    if control.wait(ACCEPT_MS + pin.confirm_ms, POLL_MS, is_confirmed) then
      return
    end
    cli.fail(
      "timeout",
      ("%s stays unmanaged: %s was running, but has not confirmed"):format(name, pin.node),
      "moonkeeper status; to use --force, turn that host off first"
    )
  end
  if is_forced then
    return control.set("service", name, { action = action .. " by force", is_forced = true })
  end
  if control.wait(ACCEPT_MS, POLL_MS, is_confirmed) then
    return
  end
  cli.fail(
    "timeout",
    ("%s stays unmanaged until %s confirms the order"):format(name, pin.node),
    (
      "start that node, or make sure that its host is off "
      .. "and run moonkeeper services manage %s --force"
    ):format(name)
  )
end

local function unmanage(service, is_unmanaged)
  local name = service.name
  if service.stopped_by then
    refuse("unmanage", name, "it is stopped", "moonkeeper services start " .. name)
  elseif service.state ~= "running" and service.state ~= "starting" and not is_unmanaged then
    refuse("unmanage", name, "it is " .. service.state)
  end
  control.set("service", name, {
    action = "stopped managing the service " .. name,
    state = "unmanaged",
    subject = "service " .. name,
    undo = "services manage " .. name,
    token = service.token,
  })
end

local function order(verb, name, flags)
  local state = (control.get("service", name) or {}).state -- This read also brings the node up to date.
  local cluster, pin = survey.collect(), control.get("service-pin", name)
  local services, is_unmanaged = view:collect(cluster, flags), state == "unmanaged" or pin ~= nil
  local service = cli.find_named(services, name)
  if pin and not service then
    refuse(
      verb,
      name,
      ("it is unmanaged on %s, but no running app has it"):format(pin.node),
      "deploy the service again with the same parts: " .. tostring(pin.parts)
    )
  elseif not service and verb == "manage" and state then -- The order has outlasted the service.
    manage(name, nil, cluster)
    return view:report(verb, { { name = name, state = "removed" } }, true)
  end
  service = view:find(verb, services, name)
  -- A node that is just starting reports the failures of earlier holders only later.
  local goal = { state = "unmanaged", token = service.token or cluster.contacted.commit_index }
  -- It may also have claimed the service already, and not show that yet.
  goal.holder_token = service.failure and service.failure.token + 1 or 0
  goal.token = math.max(goal.token, goal.holder_token)
  if verb == "unmanage" then
    unmanage(service, is_unmanaged)
    function goal.find_error()
      return (control.get("service", name) or {}).refusal
    end
  else
    manage(name, pin, cluster, flags.force)
    goal.state = service.stopped_by and "stopped" or "running"
  end
  local changed = verb == "unmanage" and state ~= "unmanaged" or verb == "manage" and is_unmanaged
  view:report(verb, { view:wait(verb, flags, { [name] = goal })[name] }, changed)
end

local services = view:add_commands {
  synopsis = "services list|stop|start|restart|manage|unmanage ...",
  about = "Manage the groups of addresses and systemd units that the bundled service script runs. To move a "
    .. "service, run moonkeeper singletons move service/NAME.",
}

local function add_command(verb, summary, about, flags)
  table.insert(services, {
    name = verb,
    arguments = "NAME",
    min = 1,
    max = 1,
    summary = summary,
    about = about,
    flags = flags,
    run = function(args, given)
      order(verb, args[1], given)
    end,
  })
end

add_command(
  "unmanage",
  "leave a service on its host for maintenance",
  "Stop monitoring a service. It stays on its host and starts nowhere else, even while moonkeeper is "
    .. "stopped or has no quorum."
)
add_command(
  "manage",
  "end the maintenance of a service",
  "Wait until the host of an unmanaged service has confirmed, and the service has stayed up. Units that are "
    .. "running are not restarted.",
  {
    {
      "force",
      nil,
      "bypass a silent host; the service runs twice unless it is off (requires admin)",
    },
  }
)

return services
