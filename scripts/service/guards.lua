-- Makes systemd refuse to start the units of this app's groups unless this host holds them.
--
-- A guard is a drop-in file with the condition that the unit's permit exists; see service.systemd.
-- It is in /etc, so that it also applies at boot and while the node is down. systemd skips a unit
-- whose condition is false without reporting an error, so package scripts succeed.
local mk = require "moonkeeper"
local run = require "service.command"
local systemd = require "service.systemd"

local TIMEOUT_MS = 30000

-- $0 is the name of the drop-in files. The arguments are pairs of a unit and its permit.
--
--   1. The `for` loop removes obsolete guards. ${file%.d/*} is the unit of a guard. The `case`
--      keeps the guard if the arguments (" $* ") include that unit (first pattern) or a literal "*"
--      (second pattern).
--   2. The `while` loop writes the missing guards. It skips the units whose permit is empty.
--   3. systemd is reloaded if a guard has changed. A marker file records that, so that the next
--      update makes up for the reload if this one is interrupted.
local SCRIPT = [[
# Update the guards
set -e
cd /etc/systemd/system
marker=/run/$0.changed
for file in *.d/"$0"; do
  [ -e "$file" ] || continue
  case " $* " in *" ${file%.d/*} "*|*" * "*) continue; esac
  touch "$marker"
  rm "$file"
  rmdir --ignore-fail-on-non-empty "${file%/*}"
done
while [ $# -gt 0 ]; do
  if [ -n "$2" ] && [ ! -s "$1.d/$0" ]; then
    touch "$marker"
    mkdir -p "$1.d"
    printf '%s\n' "# moonkeeper starts this unit on the host that holds its service." \
      "[Unit]" "ConditionPathExists=$2" >"$1.d/$0"
    sync "$1.d/$0" "$1.d" .
  fi
  shift 2
done
[ ! -e "$marker" ] || { systemctl daemon-reload; rm "$marker"; }]]

local guards = {} -- guards.error tells why the latest update has failed.

local applied -- the arguments of the latest update, if it has succeeded
local idle = mk.task.event() -- a mutex: cleared while an update is in progress
idle:set()

-- Runs the script, unless it has just succeeded with the same arguments. Sets guards.error.
local function apply(wanted)
  local argv = { "sh", "-c", SCRIPT, ("moonkeeper-guard-%s.conf"):format(mk.info().app) }
  local first_argument = #argv + 1
  for _, unit in ipairs(mk.unstable.sorted_keys(wanted)) do
    table.insert(argv, unit)
    table.insert(argv, wanted[unit] and systemd.permit_path(unit) or "")
  end
  local arguments = table.concat(argv, " ", first_argument)
  if arguments == applied then
    return
  end
  applied = nil -- A script that fails or is canceled may have changed some of the guards.
  local done, err = run("updating the drop-in files", argv, {
    user = systemd.USER,
    env = { SERVICE_SCRIPT = "update-guards" },
    timeout_ms = TIMEOUT_MS,
  })
  if done then
    applied = arguments
  end
  guards.error = err
end

--- Updates all guards together, because systemd is unresponsive during each reload. list_wanted()
--- returns a table that maps a unit to true if it needs a guard, and to false to leave it as it is.
--- All other units lose their guards, unless the table has the entry ["*"] = false, which leaves
--- them as they are too.
function guards.update(list_wanted)
  while not idle.is_set do
    idle:wait()
  end
  idle:clear()
  local _ <close> = setmetatable({}, {
    __close = function()
      idle:set()
    end,
  })
  apply(list_wanted()) -- A list from before the wait could be outdated.
end

return guards
