-- moonkeeper query: sends a query to a state machine.
local cli = require "moonkeeper.cli"

local function run(args, flags)
  cli.print(
    cli.call_machine("query", args[1], args[2], cli.machine_args(args[3]), { read = flags.read })
  )
end

return {
  synopsis = "query MACHINE NAME [ARGS]",
  min = 2,
  max = 3,
  run = run,
  about = "Query a state machine and print the result. ARGS is JSON, or - to read from stdin.",
  flags = { cli.READ_FLAG },
}
