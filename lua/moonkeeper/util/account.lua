-- The accounts that programs can run as. The administrator of a host allows an account by enabling
-- its runner (src/os/process/runner.h).
local core = require "moonkeeper.core"

local NAME_BYTES_MAX = 32

local account = {}

-- Returns a cause and a remedy for a result of core.process_check_user(), or nothing if all is
-- well.
local function describe(user, state)
  if state == "not_running" then
    return ("the runner of the account %s is not running"):format(user),
      ("See systemctl status moonkeeper-runner@%s on that host, and start the unit"):format(user)
  elseif state == "not_allowed" then
    return ("the account %s is not allowed on this host"):format(user),
      ("Run as root on that host: systemctl enable --now moonkeeper-runner@%s.socket"):format(user)
  elseif state == "unsupported" then
    return "the option user requires systemd, which this host does not run",
      "Remove the option, or run the node on a host with systemd"
  end
end

-- Returns nil if programs can run as the user on this host, and otherwise a cause and a remedy.
function account.find_problem(user)
  return describe(user, core.process_check_user(user))
end

-- Checks the option `user` for a schema. Returns a message if the name is invalid, or if this host
-- cannot run programs under other accounts at all.
function account.check(user)
  if #user > NAME_BYTES_MAX or not user:find "^[%w_][%w_.-]*$" then
    return 'must be the name of an account, such as "www-data"'
  elseif core.process_check_user(user) == "unsupported" then
    return "requires systemd, which this host does not run"
  end
end

-- Returns the environment for a program of the user, who may be nil. An account other than root
-- cannot access the node's data directory, so its MOONKEEPER_ENDPOINTS defaults to a socket outside
-- that directory.
function account.environment(user, env)
  if not user or user == "root" then
    return env
  end
  local merged = { MOONKEEPER_ENDPOINTS = "/run/moonkeeper/jobs.sock" }
  for name, value in pairs(env or {}) do
    merged[name] = value
  end
  return merged
end

-- Returns an error if the program cannot run as the user, who may be nil.
function account.find_error(user, program)
  if not user then
    return nil
  end
  local state = core.process_check_user(user)
  if state == "not_running" then
    return nil -- A connection starts the runner, or waits for its restart.
  end
  local cause, remedy = describe(user, state)
  if not cause then
    return nil
  end
  return core.error("denied", ("cannot run %s as %s: %s. %s"):format(program, user, cause, remedy))
end

return account
