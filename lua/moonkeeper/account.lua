-- The accounts that programs can run as. The administrator of a host allows an account by enabling its runner
-- (src/os/process/runner.h).
local core = require "moonkeeper.core"

local account = {}

-- Returns nil if programs can run as the user on this host, and otherwise a cause and a remedy.
function account.find_problem(user)
  local state = core.process_check_user(user)
  if state == "not_allowed" then
    return ("the account %s is not allowed on this host"):format(user),
      ("Run as root on that host: systemctl enable --now moonkeeper-runner@%s.socket"):format(user)
  elseif state == "unsupported" then
    return "the option user requires systemd, which this host does not run",
      "Remove the option, or run the node on a host with systemd"
  end
end

-- Returns an error if the program cannot run as the user, who may be nil.
function account.find_error(user, program)
  if not user then return nil end
  local cause, remedy = account.find_problem(user)
  return cause and core.error("denied", ("cannot run %s as %s: %s. %s"):format(program, user, cause, remedy))
end

return account
