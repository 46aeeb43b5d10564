-- The programs of a service: its checks, its reload, and systemctl. They all run as the service's
-- `user`.
-- All functions raise errors. A program can quote a rendering, so its output goes only to the app's
-- log.
--
-- A unit is started only if it went down in a reload by this app, which the note `reload` records.
-- A note is a hidden file of a destination (see template.files), and `set` is a list of
-- template.File.
local mk = require "moonkeeper"
local files = require "template.files"

local job = mk.unstable.job
local refer_to_log = mk.unstable.private_output.refer_to_log

local STOP_MS = 1000
-- `systemctl reload` can return before the service has read its files, so the unit is watched
-- afterward.
local POLL_MS = 500
local UNTRIED_POLLS = 4
local NO_RESTARTS <const> = 0
local PROPERTIES = "--property=LoadState,ActiveState,SubState,NRestarts,ConditionResult"
local DOWN_STATES = { inactive = true, failed = true, deactivating = true }

---@class template.UnitState
---@field is_running boolean
---@field is_forbidden boolean Whether a condition of the unit has prevented its last start.
---@field restarts integer Automatic restarts since the last requested start.

local programs = {}

-- Runs a program to its end, and raises an error if it fails. `limits` has `user` and `timeout_ms`,
-- and `path` replaces {file}.
local function run(name, argv, limits, path)
  local failure, timeout = mk.task.with_timeout(limits.timeout_ms, function()
    local process, err = job.spawn(
      { argv = argv, user = limits.user, name = name },
      { values = { file = path }, stop_ms = STOP_MS }
    )
    if not process then
      return "failed: " .. mk.unstable.config.redact(name, err)
    end
    local status = assert(process:wait())
    if status.code ~= 0 then
      return refer_to_log(job.describe_exit(status, process))
    end
  end)
  if timeout then
    failure = refer_to_log(("did not finish within timeout_ms (%d)"):format(limits.timeout_ms))
  end
  if failure then
    error(("the %s command %s"):format(name, failure), 0)
  end
end

--- Raises an error if the template's check rejects the wanted text.
---@param file template.File
function programs.check(file)
  files.with_temporary(file, function(path)
    run("check", file.spec.check, file.spec, path)
  end)
end

-- Runs each distinct command once. A command that contains {file} is distinct for each file.
local function run_reload_commands(definition, set)
  local default = definition.reload
  if definition.unit and not default then
    default = { "systemctl", "try-reload-or-restart", definition.unit }
  end
  if not default then
    return
  end
  local has_run = {}
  for _, file in ipairs(set) do
    local argv = file.spec.reload or default
    -- The key identifies the command after the replacement of {file}, which leaves ${file} alone.
    local command = table.concat(argv, "\0"):gsub("%$?{file}", { ["{file}"] = file.path })
    if not has_run[command] then
      has_run[command] = true
      run("reload", argv, definition, file.path)
    end
  end
end

-- ---- units --------------------------------------------------------------------------------------

---@return template.UnitState
local function observe(definition)
  local unit = definition.unit
  local result, err = mk.exec.run({ "systemctl", "show", "--all", PROPERTIES, unit }, {
    user = definition.user,
    timeout_ms = definition.timeout_ms,
    stderr = "log",
    stop_signal = "KILL",
  })
  if not result then
    error(("cannot inspect %s: %s"):format(unit, err.message), 0)
  end
  local properties = {}
  for name, value in result.stdout:gmatch "(%w+)=([^\n]*)" do
    properties[name] = value
  end
  if result.code ~= 0 or not properties.ActiveState then
    local reason = job.describe_exit(result) or "did not start in time"
    error(refer_to_log(("cannot inspect %s: systemctl %s"):format(unit, reason)), 0)
  elseif properties.LoadState == "not-found" then
    error(("the unit %s does not exist"):format(unit), 0)
  end
  local awaits_restart = (properties.SubState or ""):find "auto%-restart" ~= nil
  return {
    is_running = not DOWN_STATES[properties.ActiveState] and not awaits_restart,
    is_forbidden = properties.ConditionResult == "no",
    restarts = tonumber(properties.NRestarts or "0"),
  }
end

local function raise_unit_down(definition)
  local unit = definition.unit
  error(("%s went down after the reload; see journalctl -u %s on that host"):format(unit, unit), 0)
end

-- Returns how often the unit is polled after a reload. New files are watched for longer. One poll
-- suffices for the last good files, and a canceled update that returns to them has no time for
-- more.
local function count_polls(set)
  for _, file in ipairs(set) do
    if file.present.text ~= file.good.text then
      return UNTRIED_POLLS
    end
  end
  return 1
end

-- Returns true if the unit runs at each poll and has not crashed in between. `restarts` is
-- systemd's count of automatic restarts from before the reload. A requested start resets it, so a
-- change to 0 is not a crash.
local function stays_up(definition, restarts, polls)
  for _ = 1, polls do
    mk.task.sleep(POLL_MS)
    local after = observe(definition)
    local has_crashed = after.restarts > 0 and after.restarts ~= restarts
    if has_crashed or not after.is_running then
      return false
    end
    restarts = after.restarts
  end
  return true
end

-- Reloads a running unit, whose template.UnitState is `before`. The note `reload` remains unless
-- the unit survives, which it can even if the command fails.
local function reload_unit(definition, set, before)
  files.add_note(set, "reload")
  local ok, err = mk.task.try(run_reload_commands, definition, set)
  local polls = ok and count_polls(set) or 1
  local has_survived = stays_up(definition, before.restarts, polls)
  if has_survived then
    files.remove_note(set, "reload")
  end
  if not ok then
    error(err, 0)
  elseif not has_survived then
    raise_unit_down(definition)
  end
end

-- Restart= may have used up the start limit. The command fails if systemd has unloaded the unit.
local function reset_start_limit(definition)
  mk.task.try(run, "reset-failed", { "systemctl", "reset-failed", definition.unit }, definition)
end

-- Starts a unit that a reload has brought down. bundled:service may be moving the unit to another
-- host at the same time. Before it stops a unit, however, it makes a condition of the unit false
-- (service.guards). systemd then skips this start, which is not a failure.
local function restart_unit(definition, set)
  reset_start_limit(definition)
  run("restart", { "systemctl", "restart", definition.unit }, definition)
  local has_survived = stays_up(definition, NO_RESTARTS, count_polls(set))
  if not has_survived and not observe(definition).is_forbidden then
    raise_unit_down(definition)
  end
  files.remove_note(set, "reload")
end

-- An earlier reload has brought the unit down, or was interrupted. A unit that runs now is either
-- healthy and needs only a reload, or Restart= has just started it with the bad files.
local function recover_unit(definition, set)
  reset_start_limit(definition)
  local state = observe(definition)
  local ok, err
  if state.is_running then
    ok, err = mk.task.try(reload_unit, definition, set, state)
  end
  -- The unit was down, or has not survived this reload either.
  if files.has_note(set, "reload") then
    restart_unit(definition, set)
  elseif not ok then
    error(err, 0)
  end
end

--- Returns true if the service has a unit that is down, and no reload by this app has caused that.
function programs.is_stopped(definition, set)
  if not definition.unit then
    return false
  end
  return not observe(definition).is_running and not files.has_note(set, "reload")
end

--- Makes the service use the destinations, unless it is stopped.
---@param definition template.Definition
---@param set template.File[] The files that have changed.
function programs.reload(definition, set)
  if not definition.unit then
    run_reload_commands(definition, set)
    return
  elseif files.has_note(set, "reload") then
    recover_unit(definition, set)
    return
  end
  local state = observe(definition)
  if state.is_running then
    reload_unit(definition, set, state)
  end
end

return programs
