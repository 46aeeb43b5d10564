-- moonkeeper cleanups: acknowledges the cleanup commands that have not succeeded on a node.
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"

local function clear(args)
  local id = control.read_node(args[1])
  local count = cli.call("cleanups_clear", id)
  cli.confirm(
    { node = id, cleared = count, changed = count > 0 },
    "%s: %s cleared",
    id,
    cli.plural(count, "problem")
  )
end

return {
  synopsis = "cleanups clear [NODE]",
  about = "Acknowledge the cleanup commands (mk.exec.defer) that moonkeeper status reports as failed.",
  {
    name = "clear",
    arguments = "[NODE]",
    max = 1,
    run = clear,
    summary = "clear the reports of incomplete cleanup on a node",
    about = "Clear the cleanup_failed and cleanup_interrupted problems of NODE after you have performed the "
      .. "cleanup manually. No cleanup command is run. NODE defaults to the node on this host.",
  },
}
