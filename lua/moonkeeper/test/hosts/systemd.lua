-- A model of systemd, for bundled:service and bundled:template. tests/systemd checks the shell
-- scripts of service.systemd, whose effects this model assumes.
--
-- The periods in which a unit runs are recorded like the periods of an address, and have the same
-- checks.
--
-- A lease unit kills its units when its watchdog timer expires, unless a marker file has detached
-- them from it. A unit with a guard can start only while a lease unit that lists it is running.
--
-- The model replaces these programs (see Systemd.attach):
--
--   systemd-run     Starts a lease unit, which this file calls a lease.
--   systemd-notify  Resets its watchdog timer.
--   touch, rm       Create and remove its marker file.
--   systemctl       Starts, stops and inspects units.
--   sh              Imitates the script of bundled:service that SERVICE_SCRIPT names.
--
-- The run_ functions return { code, stdout, stderr, run_ms }, or nothing for success. `node` is a
-- node ID.
--
-- The model has no timers. A unit runs until the `until_ms` of its period, which is the earlier of
-- `stops_ms`, the end of a requested stop, and the deadline of its lease unit.
local WATCHDOG_LATE_MS = 250 -- time by which a watchdog timer expires late in this model
local NO_DELAY <const> = 0
local DEFAULT_STOP_MS = 5
local STOP_POLL_MS = 500
local FOREVER_MS = 3600000
local SLOW_INSPECTION_MS = 1200
-- Positions in the command `sh -c SCRIPT NAME ARGUMENT...`.
local ARGV_SCRIPT = 3
local ARGV_NAME = 4
local ARGV_ARGUMENTS = 5
local EXIT_NOT_ACTIVE = 3

-- The options of systemctl that take a value, among those that apply to the commands of this model.
local SHORT_OPTIONS_WITH_VALUE = "[HMPnopst]"
local LONG_OPTIONS_WITH_VALUE = {
  ["--host"] = true,
  ["--job-mode"] = true,
  ["--lines"] = true,
  ["--machine"] = true,
  ["--output"] = true,
  ["--property"] = true,
  ["--signal"] = true,
  ["--state"] = true,
  ["--type"] = true,
}

-- The commands of systemctl that act on a unit. A command first stops the unit if it has `stops`,
-- and then starts it if it has `starts`. If the unit is not running, one with `if_inactive` only
-- returns that result.
local JOBS = {
  start = { starts = true },
  stop = { stops = true },
  restart = { stops = true, starts = true },
  reload = { starts = true, if_inactive = { code = 1, stderr = "the unit is not active\n" } },
  ["reload-or-restart"] = { starts = true },
  ["try-restart"] = { stops = true, starts = true, if_inactive = {} },
  ["try-reload-or-restart"] = { starts = true, if_inactive = {} },
}

---@class hosts.LeaseUnit
---@field name string
---@field pid integer
---@field units string[] The units that it permits to start, and kills when it ends.
---@field until_ms number Time at which its watchdog timer expires.

---@class hosts.Systemd Systemd.attach lists further fields, which a test may change.
---@field c test.Cluster
---@field net hosts.Network
---@field leases table<string, hosts.LeaseUnit> By lease_key(). Ended ones remain.
---@field detached table<string, true> The lease units that have a marker file, by the same key.
---@field kept table<string, true> The lease units whose cleanup command a second marker file has disabled.
---@field guards table<integer, table<string, true>> The guarded units of each node.
---@field busy table<integer, string> The unit that fails to stop on each node; see set_busy().
---@field last_pid integer
---@field log string[] Lines such as "n1 starts web.service".
local Systemd = {}
Systemd.__index = Systemd

local function lease_key(node, name)
  return node .. name
end

-- Returns the lease unit of that name on the node, if it is running.
function Systemd:find_lease(node, name)
  local lease = self.leases[lease_key(node, name)]
  if lease and self.c:now_ms() < lease.until_ms then
    return lease
  end
  return nil
end

-- Returns true if an entry of `leases` belongs to this node and is running.
function Systemd:runs_lease(node, lease)
  return self:find_lease(node, lease.name) == lease
end

function Systemd:set_host_broken(node, is_broken)
  self.is_broken[node] = is_broken
end

-- Starts a unit as an administrator would.
function Systemd:start_unit(node, unit)
  if self.net:find(unit, node) then
    return
  end
  self.net:assign(node, unit, math.huge)
  self.net:find(unit, node).stops_ms = math.huge
  table.insert(self.log, ("n%d starts %s"):format(node, unit))
end

-- Stops a unit after delay_ms, or earlier if it is killed. Returns false if it was not running.
function Systemd:stop_unit(node, unit, delay_ms)
  local period = self.net:find(unit, node)
  if not period then
    return false
  end
  if period.stops_ms == math.huge then
    table.insert(self.log, ("n%d stops %s"):format(node, unit))
  end
  period.stops_ms = math.min(period.stops_ms, self.c:now_ms() + delay_ms)
  period.until_ms = math.min(period.until_ms, period.stops_ms)
  return true
end

-- Makes the lease unit kill its running units at a new time. A busy unit survives that.
function Systemd:set_deadline(node, lease, until_ms)
  lease.until_ms = until_ms
  if self.detached[lease_key(node, lease.name)] then
    until_ms = math.huge
  end
  for _, unit in ipairs(lease.units) do
    local period = self.net:find(unit, node)
    if period and self.busy[node] == unit then
      period.until_ms = period.stops_ms
    elseif period then
      period.until_ms = math.min(period.stops_ms, until_ms)
    end
  end
end

-- Recomputes when the running units of a node end, from the deadlines of their lease units.
function Systemd:apply_deadlines(node)
  for _, lease in pairs(self.leases) do
    if self:runs_lease(node, lease) then
      self:set_deadline(node, lease, lease.until_ms)
    end
  end
end

-- Makes a unit fail to stop, like a mount that is in use. With nil, all units of the node can stop
-- again.
function Systemd:set_busy(node, unit)
  self.busy[node] = unit
  self:apply_deadlines(node)
end

function Systemd:end_lease(node, name)
  local lease = self:find_lease(node, name)
  if lease then
    self:set_deadline(node, lease, self.c:now_ms())
  end
end

-- Returns the output of `systemctl show`.
function Systemd:describe(node, unit)
  local lease = self:find_lease(node, unit)
  local is_running = lease or self.net:find(unit, node)
  local state = {
    Id = unit,
    LoadState = "loaded",
    ActiveState = is_running and "active" or "inactive",
    ControlGroup = is_running and "/system.slice/" .. unit or "",
    ConditionResult = self:may_start(node, unit) and "yes" or "no",
    ConsistsOf = "",
    After = "",
    Job = "",
    Type = "simple",
    Result = "success",
    MainPID = lease and lease.pid or 0,
  }
  for name, value in pairs(self.properties[node][unit] or {}) do
    state[name] = value
  end
  local lines = {}
  for name, value in pairs(state) do
    lines[#lines + 1] = ("%s=%s\n"):format(name, value)
  end
  table.sort(lines)
  return table.concat(lines)
end

-- Returns true if a running lease unit lists the unit, or if the unit has no guard.
function Systemd:may_start(node, unit)
  for _, lease in pairs(self.leases) do
    if self:runs_lease(node, lease) then
      for _, permitted in ipairs(lease.units) do
        if permitted == unit then
          return true
        end
      end
    end
  end
  return not self.guards[node][unit]
end

function Systemd:run_job(node, job, unit)
  if job.if_inactive and not self.net:find(unit, node) then
    return job.if_inactive
  end
  if job.stops then
    self:stop_unit(node, unit, NO_DELAY)
  end
  if not job.starts then
    return {}
  end
  if self.is_broken[node] then
    return { code = 1, stderr = ("Job for %s failed.\n"):format(unit) }
  end
  if not self:may_start(node, unit) then
    -- A guard is a condition, and systemd reports success if it skips a start because of one.
    return {}
  end
  self:start_unit(node, unit)
  self:apply_deadlines(node) -- The unit has started without a deadline.
  return { run_ms = self.start_ms }
end

function Systemd:run_show(node, units)
  local paragraphs = {}
  for i, name in ipairs(units) do
    paragraphs[i] = self:describe(node, name)
  end
  return { run_ms = self.show_ms, stdout = table.concat(paragraphs, "\n") }
end

function Systemd:run_is_active(node, units)
  local lines = {}
  local code = EXIT_NOT_ACTIVE
  for i, name in ipairs(units) do
    lines[i] = self:describe(node, name):match "ActiveState=(%l+\n)"
    if lines[i] == "active\n" then
      code = 0
    end
  end
  return { run_ms = self.show_ms, stdout = table.concat(lines), code = code }
end

-- Returns true if an option of systemctl has its value in the next argument. Short options can be
-- combined, as in -qp, and anything after one that takes a value is that value, as in -pId.
local function is_followed_by_value(option)
  if option:find "^%-%-" then
    return LONG_OPTIONS_WITH_VALUE[option] == true
  end
  return option:find(SHORT_OPTIONS_WITH_VALUE) == #option
end

-- Returns the verb of a systemctl command and its units, without the options and their values.
local function parse_systemctl(argv)
  local words = {}
  local i = 2
  while argv[i] and argv[i] ~= "--" do
    if not argv[i]:find "^%-." then
      table.insert(words, argv[i])
    elseif is_followed_by_value(argv[i]) then
      i = i + 1
    end
    i = i + 1
  end
  table.move(argv, i + 1, #argv, #words + 1, words) -- No options follow "--".
  local verb = table.remove(words, 1)
  return verb, words
end

function Systemd:run_systemctl(node, argv)
  local verb, units = parse_systemctl(argv)
  if argv[#argv] == "ServiceWatchdogs" then
    return {
      stdout = self.ignores_watchdogs == node and "no\n" or "yes\n",
      run_ms = self.slow_node == node and SLOW_INSPECTION_MS or 1,
    }
  elseif verb == "show" then
    return self:run_show(node, units)
  elseif verb == "is-active" then
    return self:run_is_active(node, units)
  elseif verb == "reset-failed" or verb == "daemon-reload" then
    return {}
  elseif JOBS[verb] and #units == 1 then
    return self:run_job(node, JOBS[verb], units[1])
  end
  return { code = 1, stderr = "the model of systemd does not support this command\n" }
end

function Systemd:run_systemd_run(node, argv)
  local command = table.concat(argv, "\n")
  local units = {}
  local name = command:match "%-%-unit=(%S+)"
  if self:find_lease(node, name) then
    return { code = 1, stderr = "the unit already exists" }
  end
  -- The definition of a lease unit contains a `reset-failed` command, which lists its units.
  for unit in command:match "reset%-failed ([^\n]*)":gmatch "%S+" do
    units[#units + 1] = unit
  end
  self.last_pid = self.last_pid + 1
  self.detached[lease_key(node, name)] = nil
  self.kept[lease_key(node, name)] = nil
  local lease = { name = name, pid = self.last_pid, units = units }
  self.leases[lease_key(node, name)] = lease
  local watchdog_ms = tonumber(command:match "WatchdogSec=(%d+)ms")
  self:set_deadline(node, lease, self.c:now_ms() + watchdog_ms + WATCHDOG_LATE_MS)
end

-- Creates or removes a marker file: /run/moonkeeper-unmanaged-GROUP for `detached`, or
-- /run/moonkeeper-kept-GROUP for `kept`. Both belong to the lease unit
-- moonkeeper-lease-GROUP.service.
function Systemd:set_marker(node, path, is_set)
  local name = path:gsub("^/run/moonkeeper%-%l+%-(.*)", "moonkeeper-lease-%1.service")
  if path:find "^/run/moonkeeper%-kept%-" then
    self.kept[lease_key(node, name)] = is_set
    return
  end
  local lease = self:find_lease(node, name)
  self.detached[lease_key(node, name)] = is_set
  if lease then
    self:set_deadline(node, lease, lease.until_ms)
  end
end

function Systemd:run_detach_script(node, argv)
  self:end_lease(node, argv[ARGV_NAME])
end

-- Imitates `systemd-notify --pid=PID WATCHDOG_USEC=MICROSECONDS`.
function Systemd:run_systemd_notify(node, argv)
  if self.notify_ms then
    self.c:run_for(self.notify_ms)
  end
  for _, lease in pairs(self.leases) do
    if self:runs_lease(node, lease) and argv[2] == "--pid=" .. lease.pid then
      local watchdog_us = tonumber(argv[3]:match "%d+")
      self:set_deadline(node, lease, self.c:now_ms() + watchdog_us / 1000 + WATCHDOG_LATE_MS)
    end
  end
end

function Systemd:wait_until_stopped(node, unit)
  local period = self.net:find(unit, node)
  while period and self.c:now_ms() < period.until_ms do
    self.c:run_for(math.max(1, math.min(STOP_POLL_MS, period.until_ms - self.c:now_ms())))
  end
end

-- Imitates the script that stops its arguments one after the other. Like a real stop job, the stop
-- of a unit continues if the script is killed. `opts` are those of stop_command() in
-- service.systemd.
function Systemd:run_stop_script(node, argv, opts)
  local lease_name = argv[ARGV_NAME]
  local has_marker = self.detached[lease_key(node, lease_name)]
    or self.kept[lease_key(node, lease_name)]
  if has_marker and opts.is_cleanup then
    return
  end
  if self.cannot_stop == node then
    return { code = 1, stderr = "Job failed" }
  end
  for i = ARGV_ARGUMENTS, #argv do
    local unit = argv[i]
    if self.busy[node] == unit then
      return { code = 1, stderr = "Job failed" }
    end
    if self:stop_unit(node, unit, self.stop_ms[unit] or DEFAULT_STOP_MS) then
      self:wait_until_stopped(node, unit)
    end
  end
  if not opts.keeps_lease then
    self:end_lease(node, lease_name)
  end
end

-- Maintains self.guards, which all apps share. The arguments are pairs of a unit and its guard. An
-- empty guard leaves the unit as it is. All other units lose their guards, unless the first unit is
-- "*".
function Systemd:run_guard_script(node, argv)
  if self.read_only == node then
    return { code = 1, stderr = "Read-only file system" }
  end
  local previous = self.guards[node]
  local keeps_others = argv[ARGV_ARGUMENTS] == "*"
  local guarded = keeps_others and previous or {}
  for i = ARGV_ARGUMENTS, #argv, 2 do
    local unit = argv[i]
    if argv[i + 1] == "" then
      guarded[unit] = previous[unit]
    else
      guarded[unit] = true
    end
  end
  self.guards[node] = guarded
end

-- Imitates the script that kills units. It has their names in its text, in quotes.
function Systemd:run_kill_script(node, script)
  if self.cannot_stop == node then
    return
  end
  for unit in script:gmatch "'(.-)'" do
    if self.busy[node] == unit then
      return { run_ms = FOREVER_MS } -- The script repeats the unmount until it is killed.
    end
    self:stop_unit(node, unit, NO_DELAY)
  end
end

-- Imitates the scripts of bundled:service. Any other one succeeds without an effect.
function Systemd:run_shell(node, argv, env)
  local name = env.SERVICE_SCRIPT
  if name == "announce" then
    return self.net:run_announce(node, argv)
  elseif name == "update-guards" then
    return self:run_guard_script(node, argv)
  elseif name == "detach" then
    return self:run_detach_script(node, argv)
  elseif name == "discard-lease" then
    self:set_marker(node, argv[ARGV_ARGUMENTS], true)
    return self:end_lease(node, argv[ARGV_NAME])
  elseif name == "stop-units" then
    return self:run_stop_script(node, argv, { keeps_lease = true })
  elseif name == "stop-units-and-lease" then
    return self:run_stop_script(node, argv, {})
  elseif name == "clean-up" then
    return self:run_stop_script(node, argv, { is_cleanup = true })
  elseif name == "kill" then
    return self:run_kill_script(node, argv[ARGV_SCRIPT])
  end
end

-- Adds the model to a cluster and its model of the network. A test may change these fields of the
-- result:
--
--   properties   by node and unit, properties that override the model's
--   is_broken    by node, true if no unit can start
--   cannot_stop  a node on which stopping fails
--   ignores_watchdogs   a node with ServiceWatchdogs=no
--   read_only    a node on which guards cannot be written
--   slow_node    a node that needs over a second to inspect its units
--   stop_ms      by unit, the time that it needs to stop
--   start_ms     the time that `systemctl start` takes
--   notify_ms    the delay before `systemd-notify` takes effect
--   show_ms      the time that `systemctl show` and `is-active` take
function Systemd.attach(c, net)
  local self = setmetatable({
    c = c,
    net = net,
    leases = {},
    last_pid = 0,
    log = {},
    guards = {},
    detached = {},
    kept = {},
    properties = {},
    is_broken = {},
    busy = {},
    stop_ms = {},
    start_ms = 5,
    show_ms = 5,
  }, Systemd)
  for id = 1, c.hosts do
    self.guards[id] = {}
    self.properties[id] = {}
  end
  c:allow_user "root"
  c:program("systemctl", function(node, argv)
    return self:run_systemctl(node.id, argv)
  end)
  c:program("systemd-run", function(node, argv)
    return self:run_systemd_run(node.id, argv)
  end)
  c:program("systemd-notify", function(node, argv)
    return self:run_systemd_notify(node.id, argv)
  end)
  c:program("touch", function(node, argv)
    self:set_marker(node.id, argv[2], true)
  end)
  c:program("rm", function(node, argv)
    self:set_marker(node.id, argv[#argv], nil)
  end)
  c:program("sh", function(node, argv, process)
    return self:run_shell(node.id, argv, process.env)
  end)
  return self
end

return Systemd
