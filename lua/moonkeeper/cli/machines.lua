-- moonkeeper machines: lists, installs, dumps and removes replicated state machines.
local cli = require "moonkeeper.cli"
local dump = require "moonkeeper.cli.machines.dump"
local machines = require "moonkeeper.cli.apps.machines"
local survey = require "moonkeeper.cli.survey"

local POLL_MS = 100

local function list()
  -- The method has no timeout of its own, and would wait until a restarted node has a leader.
  local status = cli.request "status"
  if status and survey.is_starting(status) then
    cli.call("barrier", cli.timeout_ms())
  end
  cli.print_list(
    survey.call_local "machines",
    "MACHINE|>VERSION|SOURCE HASH|STATE",
    function(machine)
      return { machine.name, machine.version, machine.hash, machine.state or "ready" }
    end
  )
end

-- Waits until a state machine has left the given state or no longer exists. Exits if its migration
-- fails.
local function await_end_of(state, name)
  local has_waited = false
  while true do
    local status, err = cli.request_machine("query", name, "mk.status")
    if err and err.code == "not_found" then
      return
    end
    if cli.check(status, err).state ~= state then
      return
    end
    if type(status.error) == "string" then
      cli.fail(
        "rejected",
        ("state machine %s cannot migrate its data: %s"):format(name, status.error),
        "Run moonkeeper status to find the cause"
      )
    end
    if not has_waited then
      cli.note(("%s: %s; this continues if the command is interrupted"):format(name, state))
    end
    has_waited = true
    cli.sleep(POLL_MS)
  end
end

local function install(args)
  local source, name, version = cli.read_machine(args[1])
  machines.note_reserved_name(args[1], name)
  -- The former version shows whether the command changes anything. The list of state machines is
  -- local to the contacted node, so a barrier first brings that node up to date.
  cli.call("barrier", cli.timeout_ms())
  local former = cli.find_named(cli.call "machines", name) or {}
  local installed = cli.decode(cli.call("load", source, { timeout_ms = cli.timeout_ms() }))
  if installed.version > version then
    cli.fail(
      "conflict",
      ("cannot load version %d of %s: version %d is installed"):format(
        version,
        name,
        installed.version
      ),
      "To return to the older source, give it a higher version"
    )
  end
  await_end_of("migrating", name)
  installed.changed = former.version ~= version
  if cli.output == "simple" then
    return cli.print(installed)
  end
  cli.confirm(
    installed,
    "%s: version %d is %sinstalled",
    name,
    version,
    installed.changed and "" or "already "
  )
end

local function remove(args)
  local name = args[1]
  local _, err = cli.request_machine("propose", name, "mk.remove")
  if err and err.code ~= "not_found" then
    cli.fail_with(err)
  end
  local changed = not err
  await_end_of("removing", name)
  cli.confirm(
    { name = name, changed = changed },
    changed and "%s: removed" or "%s: not installed",
    name
  )
end

return {
  synopsis = "machines ACTION ...",
  about = "Manage the cluster's replicated state machines.",
  {
    name = "list",
    run = list,
    summary = "list installed state machines",
    about = "List the state machines installed on the contacted node.",
  },
  {
    name = "load",
    arguments = "FILE.sm.lua",
    min = 1,
    run = install,
    summary = "install or upgrade a state machine",
    about = "Install or upgrade a state machine on all nodes. Loading different source under the same "
      .. "version, or an older version, fails with exit code 6. The command waits "
      .. "until the data has been migrated.",
  },
  {
    name = "dump",
    arguments = "NAME",
    min = 1,
    run = dump,
    flags = {
      cli.READ_FLAG,
      { "force", nil, "print the data even if it changed while it was read" },
    },
    summary = "print the data of a state machine as JSON",
    about = "Print the table st of a state machine as JSON. More than 256 KiB of data is read in several "
      .. "requests. If commands keep changing the data between them, nothing is printed and the exit code "
      .. "is 6. Requires the admin permission.",
  },
  {
    name = "remove",
    arguments = "NAME",
    min = 1,
    run = remove,
    summary = "delete a state machine and its data",
    about = "Delete a state machine and all of its data on all nodes. Remove the apps that load it first, "
      .. "because they install it again when they start. Requires the admin permission.",
  },
}
