-- moonkeeper machines: lists and installs replicated state machines.
local cli = require "moonkeeper.cli"

local function list()
  cli.print_list(cli.call "machines", "MACHINE|>VERSION|SOURCE HASH", function(machine)
    return { machine.name, machine.version, machine.hash }
  end)
end

local function install(args)
  local source, name, version = cli.read_machine(args[1])
  local installed = cli.call("load", source, { timeout_ms = cli.timeout_ms() })
  if cli.output ~= "table" then
    cli.print(installed)
  elseif installed.version > version then
    cli.printf("%s: version %d is installed; ignoring older version %d", name, installed.version, version)
  else
    cli.printf("%s: version %d is installed", name, version)
  end
end

return {
  synopsis = "machines list|load ...",
  about = "Manage the cluster's replicated state machines.",
  {
    name = "list", run = list,
    summary = "list installed state machines",
    about = "List the state machines installed on the contacted node.",
  },
  {
    name = "load", arguments = "FILE.sm.lua", min = 1, run = install,
    summary = "install or upgrade a state machine",
    about = "Install or upgrade a state machine on all nodes. Loading different source under the same "
      .. "version fails with exit code 6. Loading an older version has no effect.",
  },
}
