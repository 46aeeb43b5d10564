-- moonkeeper transfer: transfers leadership to another node.
local cli = require "moonkeeper.cli"

local function run(args)
  local timeout_ms = cli.timeout_ms()
  cli.set_timeout_ms(timeout_ms + cli.fetch_grace_ms())
  local leader = cli.call("transfer", args[1], timeout_ms)
  if cli.output == "table" then cli.printf("%s is now the leader", leader) else cli.print(leader) end
end

return {
  synopsis = "transfer [ID]", max = 1, run = run,
  about = "Transfer leadership to node ID (default: the most up-to-date node) and print the new leader. "
    .. "Leader-only work is stopped first; its grace period does not count toward --timeout.",
}
