-- moonkeeper services: a view of the singletons of the bundled script `service`, and the orders for
-- maintenance (service.orders).
--
-- `unmanage` and `manage` write an order, and then wait for a goal: the state that the service must
-- reach. `service` is its row in the listing (singleton_view.Item), and `cluster` has the status of
-- every member.
--
-- The pin (service.Pin) is the record that keeps an unmanaged service on its host. That host writes
-- it in response to `unmanage`, and confirms `manage` by deleting it.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local View = require "moonkeeper.cli.singleton_view"

local POLL_MS = 100
local ACCEPT_MS = 15000 -- time for a host to react to an order

local view = View.new("service", require "moonkeeper.cli.script" "service")

local function refuse(verb, name, reason, hint)
  cli.fail(
    "rejected",
    ("cannot %s %s: %s"):format(verb, name, reason),
    hint or "Run moonkeeper status to find the cause"
  )
end

-- Returns true if the node is reachable and runs an app that has the service.
local function is_candidate(cluster, name, node)
  local entry = cli.find_named(View.merge(cluster.statuses), "service/" .. name)
  return entry and entry.states[node] ~= nil
end

-- Writes the order to manage a service. If the service has a pin, waits until its host has
-- confirmed the order, and exits if it does not. `is_forced` skips that wait for a silent host. A
-- host that answers is never bypassed, because it may still be stopping the service.
local function manage(name, pin, cluster, is_forced)
  local action = "resumed managing the service " .. name
  local function is_confirmed()
    if control.get("service-pin", name) then
      return nil -- control.wait() continues.
    end
    return true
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
      "Run moonkeeper status to find the cause. Before you use --force, turn that host off"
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
      "Start that node, or make sure that its host is off "
      .. "and run moonkeeper services manage %s --force"
    ):format(name)
  )
end

-- Writes the order to unmanage a service. The order names the token of the holder for which it is
-- meant. Exits unless the service is up or already unmanaged.
local function unmanage(service, is_unmanaged)
  local name = service.name
  local is_up = service.state == "running" or service.state == "starting"
  if service.stopped_by then
    refuse("unmanage", name, "it is stopped", "Run moonkeeper services start " .. name)
  elseif not is_up and not is_unmanaged then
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

-- Returns a singleton_view.Goal. Its two tokens differ, because the status of a node that is just
-- starting can be incomplete in two ways:
--
-- - The node may report the failure of an earlier holder only later. Failures therefore count only
--   from the current holder's token or, without a holder, from the current log index. Tokens are
--   log indexes.
-- - The node may have claimed the service already without showing it. Any holder after the latest
--   known failure therefore counts as a success.
--
-- For example, the holder with token 40 has failed, there is no holder now, and the log is at 90. A
-- holder from 41 on then satisfies the goal (holder_token), and a failure from 90 on fails it
-- (token).
local function new_goal(state, service, cluster)
  local holder_token = 0
  if service.failure then
    holder_token = service.failure.token + 1
  end
  local current_token = service.token or cluster.contacted.commit_index
  return {
    state = state,
    token = math.max(current_token, holder_token),
    holder_token = holder_token,
  }
end

-- Carries out the verb "manage" or "unmanage".
local function run_order(verb, name, flags)
  local cluster = View.survey_for_order(verb .. " " .. name)
  local ordered_state = control.get_state("service", name)
  local pin = control.get("service-pin", name)
  local services = view:collect(cluster, flags)
  local is_unmanaged = ordered_state == "unmanaged" or pin ~= nil
  local service = cli.find_named(services, name)
  if pin and not service then
    refuse(
      verb,
      name,
      ("it is unmanaged on %s, but no running app has it"):format(pin.node),
      "Deploy the service again with the same parts: " .. tostring(pin.parts)
    )
  elseif not service and verb == "manage" and ordered_state then
    -- The service has been removed, but its order remains. Withdrawing it leaves nothing to wait
    -- for.
    local NO_PIN <const> = nil
    local HAS_CHANGED <const> = true
    manage(name, NO_PIN, cluster)
    return view:report(verb, { { name = name, state = "removed" } }, HAS_CHANGED)
  end
  service = view:find(cluster, verb, services, name) -- Exits in all other cases without a service.
  local goal, changed
  if verb == "unmanage" then
    unmanage(service, is_unmanaged)
    changed = ordered_state ~= "unmanaged"
    goal = new_goal("unmanaged", service, cluster)
    function goal.find_error()
      local order = control.get("service", name) or {}
      return order.refusal
    end
  else
    manage(name, pin, cluster, flags.force)
    changed = is_unmanaged
    goal = new_goal(service.stopped_by and "stopped" or "running", service, cluster)
  end
  local outcomes = view:wait(verb, flags, { [name] = goal })
  view:report(verb, { outcomes[name] }, changed)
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
      run_order(verb, args[1], given)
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
