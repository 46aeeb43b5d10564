-- Commands that inspect, start and stop the units of a group. They run as root. Unless noted,
-- functions return a true value, or nil and a message.
--
-- While a node holds a group, a transient unit, the lease unit, represents the lease in systemd.
-- Its main process only sleeps, and the holder resets its watchdog timer after each lease renewal.
-- When the lease unit ends for any reason, systemd kills the units. No process of moonkeeper is
-- involved in that.
--
-- The lease unit has one runtime directory for each unit, the unit's permit, without which the unit
-- cannot start (service.guards). Every stop first removes the permits, so that nothing starts a
-- unit behind it.
--
-- While a group is unmanaged, a marker file disables the cleanup command and the lease unit's kill
-- script. After a failed unmount, a second marker can disable only the cleanup command; see
-- skip_cleanup().
--
-- service.group and service.maintenance define the other terms.
--
-- The units can end in three ways: by stop(), by the cleanup command of defer_stop(), which does
-- the same even if the node has died, or by the kill script, which kill() and the lease unit run.
local mk = require "moonkeeper"
local coprocess = require "service.coprocess"
local run = require "service.command"

local USER = "root"
local QUICK_TIMEOUT_MS = 5000 -- time limit of a command that does not wait for the units of a group
local NAME_BYTES_MAX = 255
local PERMITS = "moonkeeper-permit/" -- relative to /run
local NOTIFY_ENV = { NOTIFY_SOCKET = "/run/systemd/notify" }
local TYPES = { service = true, mount = true, socket = true }
local ACTIVE_STATES = { active = true, reloading = true, refreshing = true }

-- Stops the units in its arguments gracefully and in order. $0 is the lease unit.
--
-- During a shutdown, systemd has queued stop jobs that wait for the node to exit, so their order
-- must be ignored. `systemctl stop` exits with 5 if a unit is not loaded, and with 0 if systemd has
-- given up on a process, so only the states of the units prove that they have stopped.
local STOP_SCRIPT = [[
have_stopped() {
  states=$(systemctl show --property=ActiveState,ControlGroup,Job "$@") || exit
  left=$(echo "$states" | grep -Ev '^$|=(inactive|failed)?$')
  [ -z "$left" ]
}
have_stopped "$0" "$@" && exit
for unit; do
  jobs=$(systemctl show -P Job "$0" basic.target) || exit
  [ -z "$jobs" ] && mode=replace || mode=ignore-dependencies
  systemctl stop --job-mode=$mode "$unit" || [ $? = 5 ] || exit
done
]]
-- Stops the lease unit, and adds it to the units that VERIFY_LINE examines.
local STOP_LEASE_LINES = [[
systemctl stop --job-mode=ignore-dependencies "$0" 2>/dev/null
set -- "$0" "$@"
]]
local VERIFY_LINE = [[have_stopped "$@" || { echo "processes remain:" $left; exit 1; }]]

-- $0 is the lease unit, and the arguments are the permits. The lease unit removes them when it
-- ends, so it is checked after their creation.
local PERMIT_SCRIPT = [[
mkdir -p "$@" || exit
systemctl is-active "$0" || { rm -df "$@"; exit 1; }]]

-- $0 is the lease unit, and the arguments are the permits.
local DETACH_SCRIPT = [[
# Detach the units
systemctl stop --job-mode=ignore-dependencies "$0" || [ $? = 5 ] || exit
mkdir -p "$@"]]

-- $0 is the lease unit, and $1 is the marker that disables its kill script, which may already be
-- running.
local DISCARD_SCRIPT = [[
# Discard the lease unit
touch "$1" || exit
systemctl kill --signal=KILL "$0" 2>/dev/null
systemctl stop --job-mode=ignore-dependencies "$0" || [ $? = 5 ] ]]

local systemd = {
  USER = USER,
  KILL_MS = 2000, -- time limit of kill()
  CLEANUP_MS = 1000, -- time limit of the command of defer_stop()
}

local function run_quick(label, argv, env)
  local opts = { user = USER, env = env, timeout_ms = QUICK_TIMEOUT_MS, is_repeatable = true }
  return run(label, argv, opts)
end

local function is_supported_name(unit)
  if #unit > NAME_BYTES_MAX then
    return false
  end
  local suffix = unit:match "^[%w_][%w:_.\\@-]*%.(%l+)$"
  local is_template = unit:find "@%.%l+$" -- such as getty@.service
  return TYPES[suffix] and not is_template
end

--- Returns the reason why a unit cannot be part of a group, or nil.
function systemd.find_error(unit)
  if not is_supported_name(unit) then
    return 'must be the full name of a service, mount or socket unit, such as "nginx.service"'
  elseif unit:find "^moonkeeper[.-]" then
    return "must not be one of moonkeeper's own units"
  end
end

local function is_mount(unit)
  return unit:find "%.mount$" ~= nil
end

local function lease_unit(group)
  return ("moonkeeper-lease-%s.service"):format(group.name)
end

local function unmanaged_marker_path(group)
  return "/run/moonkeeper-unmanaged-" .. group.name
end

local function kept_marker_path(group)
  return "/run/moonkeeper-kept-" .. group.name
end

-- Returns a line that ends a shell script if the file exists.
local function skip_if_exists(path)
  return ("[ ! -e %s ] || exit 0\n"):format(path)
end

-- Backslashes and colons have a special meaning in RuntimeDirectory=.
local function permit_name(unit)
  return PERMITS .. unit:gsub("[\\:]", { ["\\"] = "+", [":"] = "," })
end

--- Returns the path of a unit's permit, which needs no quoting.
function systemd.permit_path(unit)
  return "/run/" .. permit_name(unit)
end

-- Returns the results of format(unit) for all units of the group, separated by spaces.
local function join_units(group, format)
  local words = {}
  for i, unit in ipairs(group.units) do
    words[i] = format(unit)
  end
  return table.concat(words, " ")
end

local function append(list, tail)
  return table.move(tail, 1, #tail, #list + 1, list)
end

local function reverse(list)
  local reversed = {}
  for i, item in ipairs(list) do
    reversed[#list + 1 - i] = item
  end
  return reversed
end

-- ---- observing ----------------------------------------------------------------------------------

---@class service.UnitState Properties of a unit; see org.freedesktop.systemd1(5).
---@field Id string
---@field LoadState string
---@field ActiveState string
---@field ControlGroup string Empty unless the unit is active or has processes.
---@field ConsistsOf string Names of the units that are `PartOf=` this one.
---@field After string
---@field CanStop string
---@field Accept string?
---@field Type string?
---@field Result string?
---@field MainPID string?
---@field Job string Empty unless systemd has a job for the unit.
---@field NRestarts string? Automatic restarts since the last requested start.

--- Returns a list with a service.UnitState for each unit of the group, and the lease unit's in
--- `lease`.
function systemd.observe(group)
  local argv = {
    "systemctl",
    "show",
    "--all",
    "--property=Id,LoadState,ActiveState,ControlGroup,ConsistsOf,After,CanStop,Accept,Type,"
      .. "Result,MainPID,Job,NRestarts",
  }
  append(argv, group.units)
  table.insert(argv, lease_unit(group))
  local output, err = run_quick("`systemctl show`", argv)
  if not output then
    return nil, err
  end
  local states = {}
  -- `systemctl show` prints one paragraph for each unit, in the order of its arguments.
  for paragraph in (output .. "\n"):gmatch "(.-\n)\n" do
    local state = {}
    for name, value in paragraph:gmatch "(%w+)=([^\n]*)" do
      state[name] = value
    end
    states[#states + 1] = state
  end
  if #states ~= #group.units + 1 then
    return nil, "`systemctl show` did not describe every unit"
  end
  states.lease = table.remove(states)
  return states
end

--- Returns true if the group's units and the lease unit are all active, and nil after a timeout.
--- This costs far less than observe().
function systemd.are_all_active(group)
  local argv = append({ "systemctl", "is-active", lease_unit(group) }, group.units)
  local output, _, timeout = run_quick("`systemctl is-active`", argv)
  if timeout then
    return nil
  end
  return output == ("active\n"):rep(#group.units + 1)
end

--- Returns a value that changes when any unit begins to run commands or has stopped, or nil.
--- systemd has a link in this directory for each such unit. That is not a documented interface, so
--- it is only a hint.
function systemd.get_change_stamp()
  local info = mk.fs.stat "/run/systemd/units"
  return info and info.modified_ms
end

--- Returns true unless the unit has stopped completely.
function systemd.is_running(state)
  local is_down = state.ActiveState == "inactive" or state.ActiveState == "failed"
  local has_processes = state.ControlGroup ~= ""
  return not is_down or has_processes
end

--- Returns true if the unit has started and is not stopping.
function systemd.is_active(state)
  return ACTIVE_STATES[state.ActiveState] == true
end

--- Returns true while systemd carries out a request for the unit, as opposed to a restart after a
--- crash.
function systemd.is_changing(state)
  local restarts = state.NRestarts or "0"
  local has_crashed = state.ActiveState == "activating" and restarts ~= "0"
  return state.Job ~= "" and not has_crashed
end

-- ---- stopping and killing -----------------------------------------------------------------------

-- Returns the command that removes the permits, stops the units and verifies that they have
-- stopped. With opts.is_cleanup, either marker disables it. With opts.keeps_lease, it leaves the
-- lease unit running.
local function stop_command(group, opts)
  local conditions = ""
  if opts.is_cleanup then
    conditions = skip_if_exists(unmanaged_marker_path(group))
      .. skip_if_exists(kept_marker_path(group))
  end
  local script = ("# Stop the units\n%srm -df %s\n%s"):format(
    conditions,
    join_units(group, systemd.permit_path),
    STOP_SCRIPT
  )
  if not opts.keeps_lease then
    script = script .. STOP_LEASE_LINES
  end
  script = script .. VERIFY_LINE
  return append({ "sh", "-c", script, lease_unit(group) }, reverse(group.units))
end

--- Registers the graceful stop of the units as a cleanup command. It is retried until the units
--- have stopped or the lease unit has killed them. Raises an error on failure.
function systemd.defer_stop(group)
  mk.exec.defer(
    stop_command(group, { is_cleanup = true }),
    { user = USER, env = { SERVICE_SCRIPT = "clean-up" }, timeout_ms = systemd.CLEANUP_MS }
  )
end

--- Makes the command of defer_stop() succeed without an effect, until start_lease() is called
--- again. The lease unit remains, and makes a last attempt to stop the units when it expires.
function systemd.skip_cleanup(group)
  local path = kept_marker_path(group)
  return run_quick("creating " .. path, { "touch", path })
end

--- Stops the units gracefully, in reverse order, and then the lease unit unless `keeps_lease` is
--- true.
function systemd.stop(group, timeout_ms, keeps_lease)
  local argv = stop_command(group, { keeps_lease = keeps_lease })
  local env = { SERVICE_SCRIPT = keeps_lease and "stop-units" or "stop-units-and-lease" }
  return run("stopping the units", argv, { user = USER, env = env, timeout_ms = timeout_ms })
end

--- Verifies that the units have stopped. systemd considers a oneshot service stopped even if its
--- stop command has failed, in which case its effect remains. The result "signal" indicates an
--- interrupted start.
function systemd.check_stopped(group)
  local states, err = systemd.observe(group)
  if not states then
    return nil, err
  end
  for i = #states, 1, -1 do
    local state = states[i]
    if systemd.is_running(state) then
      return nil, state.Id .. " has not stopped"
    end
    if state.Type == "oneshot" and state.ActiveState == "failed" and state.Result ~= "signal" then
      return nil, ("%s has failed (%s)"):format(state.Id, state.Result)
    end
  end
  return true
end

--- Returns the mount units that a failed stop has left, or nil. The stop has failed at the last of
--- them. Also returns nil if a unit remains that could be killed. Oneshot services do not count,
--- because those before a mount are stopped only after it.
function systemd.list_remaining_mounts(group)
  local mounts = {}
  for i, state in ipairs(systemd.observe(group) or {}) do
    if systemd.is_running(state) and state.Type ~= "oneshot" then
      if not is_mount(group.units[i]) then
        return nil
      end
      table.insert(mounts, group.units[i])
    end
  end
  if #mounts == 0 then
    return nil
  end
  return mounts
end

-- The pieces of the kill script, in which UNITS is a placeholder. The stop jobs are queued first,
-- so that systemd does not restart the killed processes. systemd then runs each unit's own stop
-- commands one after another, so the signal is repeated until no process remains.
local KILL_LINES = [[
systemctl stop --job-mode=ignore-dependencies --no-block UNITS
for i in $(seq 20); do
  systemctl kill --signal=KILL UNITS
  [ -n "$(systemctl show -P ControlGroup UNITS)" ] || break
  sleep 0.05
done
]]
local UNMOUNT_LINE =
  "until systemctl stop --job-mode=ignore-dependencies UNITS; do sleep 0.1; done\n"
-- A slow stop command continues in the background, so that it does not delay an unmount.
local ONESHOT_LINES = [[
systemctl stop --job-mode=ignore-dependencies --no-block UNITS
timeout 0.5 systemctl stop --job-mode=ignore-dependencies UNITS
]]

-- Returns the shell script that kills the units. Mounts and oneshot services have effects that
-- killing does not undo, so they are stopped in order afterward.
local function build_kill_script(group, states)
  local killed = {}
  local stop_lines = {}
  for i = #group.units, 1, -1 do
    local quoted = "'" .. group.units[i] .. "'"
    if is_mount(group.units[i]) then
      table.insert(stop_lines, (UNMOUNT_LINE:gsub("UNITS", quoted)))
    elseif states[i].Type == "oneshot" then
      table.insert(stop_lines, (ONESHOT_LINES:gsub("UNITS", quoted)))
    else
      table.insert(killed, quoted)
    end
  end
  local script = ("rm -df %s\n"):format(join_units(group, systemd.permit_path))
  if #killed > 0 then
    script = script .. KILL_LINES:gsub("UNITS", table.concat(killed, " "))
  end
  return script .. table.concat(stop_lines)
end

--- Kills the units, whether or not the lease unit is running. `states` is a result of observe().
function systemd.kill(group, states)
  return run(
    "killing the units",
    { "sh", "-c", build_kill_script(group, states) },
    { user = USER, env = { SERVICE_SCRIPT = "kill" }, timeout_ms = systemd.KILL_MS }
  )
end

-- ---- starting, and the lease unit ---------------------------------------------------------------

--- Verifies that systemd enforces watchdog timers.
function systemd.check_watchdogs()
  local value, err =
    run_quick("`systemctl show`", { "systemctl", "show", "-P", "ServiceWatchdogs" })
  if not value then
    return nil, err
  end
  if not value:find "^yes" then
    return nil, "systemd ignores watchdog timers; run systemctl service-watchdogs yes"
  end
  return true
end

function systemd.start(unit)
  return run("starting " .. unit, { "systemctl", "start", unit }, { user = USER })
end

local function starts_after(state, unit)
  return (" " .. state.After .. " "):find(" " .. unit .. " ", 1, true) ~= nil
end

-- Returns the units that the lease unit can be ordered after, so that a reboot stops them after the
-- node. The lease unit starts before the node, so a unit that starts after the node would form an
-- ordering cycle.
local function list_earlier_units(group)
  local units = {}
  for i, state in ipairs(group.states) do
    local starts_after_node = starts_after(state, "moonkeeper.service")
      or starts_after(state, "multi-user.target")
    if not starts_after_node then
      table.insert(units, group.units[i])
    end
  end
  return units
end

local function list_lease_properties(group, lifetime_ms)
  local properties = {
    "Description=moonkeeper lease of " .. group.title,
    ("WatchdogSec=%dms"):format(lifetime_ms),
    "WatchdogSignal=SIGKILL",
    "TimeoutStopSec=10s",
    "RuntimeDirectory=" .. join_units(group, permit_name),
    ("ExecStartPre=rm -f %s %s"):format(unmanaged_marker_path(group), kept_marker_path(group)),
    -- The group may have moved back and forth, and such starts must not count toward a unit's start
    -- limit.
    "ExecStartPre=-systemctl reset-failed " .. table.concat(group.units, " "),
    -- A reboot stops the node first, so that the node can stop the units in order and hand over the
    -- group.
    "Before=moonkeeper.service",
    -- The script is not an argument, because systemd 252 corrupts the special characters in the
    -- commands of a transient unit when it reloads its configuration.
    "ExecStopPost=-sh",
    "StandardInput=data",
    "StandardInputData="
      .. mk.base64.encode(
        skip_if_exists(unmanaged_marker_path(group)) .. build_kill_script(group, group.states)
      ),
  }
  for _, unit in ipairs(list_earlier_units(group)) do
    table.insert(properties, "After=" .. unit)
  end
  return properties
end

--- Starts the lease unit, which ends after lifetime_ms. Returns the ID of its main process.
function systemd.start_lease(group, lifetime_ms)
  local properties = list_lease_properties(group, lifetime_ms)
  local argv = { "systemd-run", "--quiet", "--collect", "--unit=" .. lease_unit(group) }
  for _, property in ipairs(properties) do
    -- A unit name can contain backslashes, which systemd-run would take for escapes.
    table.insert(argv, "--property=" .. property:gsub("\\", "\\\\"))
  end
  local started, err = run(
    "`systemd-run`",
    append(argv, { "sleep", "infinity" }),
    { user = USER, timeout_ms = math.max(QUICK_TIMEOUT_MS, group.start_ms) }
  )
  if not started then
    return nil, err
  end
  local states, show_error = systemd.observe(group)
  if not states then
    return nil, show_error
  end
  if not systemd.is_active(states.lease) then
    return nil, lease_unit(group) .. " did not start"
  end
  return states.lease.MainPID
end

--- Ends the lease unit of an earlier tenure, if it remains, without stopping the units.
function systemd.discard_lease(group)
  local argv = { "sh", "-c", DISCARD_SCRIPT, lease_unit(group), unmanaged_marker_path(group) }
  return run_quick("ending " .. lease_unit(group), argv, { SERVICE_SCRIPT = "discard-lease" })
end

--- Creates the marker of an unmanaged group.
function systemd.create_marker(group)
  local path = unmanaged_marker_path(group)
  return run_quick("updating " .. path, { "touch", path })
end

--- Removes the marker of an unmanaged group. start_lease() also does that.
function systemd.remove_marker(group)
  local path = unmanaged_marker_path(group)
  return run_quick("updating " .. path, { "rm", "-f", path })
end

local function run_with_permits(label, name, script, group)
  local argv = { "sh", "-c", script, lease_unit(group) }
  for _, unit in ipairs(group.units) do
    table.insert(argv, systemd.permit_path(unit))
  end
  return run_quick(label, argv, { SERVICE_SCRIPT = name })
end

--- Ends the lease unit and permits the start of the units, which the marker keeps running.
function systemd.detach(group)
  return run_with_permits("detaching the units", "detach", DETACH_SCRIPT, group)
end

--- Permits the start of the units again after a stop that has kept the lease unit.
function systemd.restore_permits(group)
  return run_with_permits("permitting the start of the units", "permit", PERMIT_SCRIPT, group)
end

--- Makes the lease unit end lifetime_ms after systemd has processed the request, and waits until it
--- has.
--- Root may send notifications on behalf of another process; see sd_pid_notify(3).
function systemd.extend_lease(pid, lifetime_ms)
  local argv = { "systemd-notify", "--pid=" .. pid, "WATCHDOG_USEC=" .. 1000 * lifetime_ms }
  return run(
    "`systemd-notify`",
    argv,
    { user = USER, env = NOTIFY_ENV, timeout_ms = math.max(QUICK_TIMEOUT_MS, lifetime_ms) }
  )
end

--- Returns a function like extend_lease() that asks a long-running program, and returns a boolean.
function systemd.new_extender()
  local notifier =
    coprocess({ "sh", "-c", 'exec "$MOONKEEPER_PROGRAM" runner notify' }, USER, NOTIFY_ENV)
  return function(pid, lifetime_ms)
    return notifier:ask(("%s WATCHDOG_USEC=%d\n"):format(pid, 1000 * lifetime_ms))
  end
end

return systemd
