-- moonkeeper transfer: transfers leadership to another node.
local cli = require "moonkeeper.cli"
local survey = require "moonkeeper.cli.survey"

local function run(args)
  local timeout_ms = cli.timeout_ms()
  -- The status only tells whether the leader changes. It requires the permission "observe", which a
  -- transfer does not, so an error is ignored.
  local status = cli.request "status"
  local former = status and status.leader
  if status and survey.lacks_leader(status) then
    cli.call("barrier", timeout_ms) -- The grace period must not extend the wait for a leader.
  end
  cli.set_timeout_ms(timeout_ms + cli.fetch_grace_ms())
  local leader = cli.call("transfer", args[1], timeout_ms)
  if cli.output == "simple" then
    return cli.print(leader)
  end
  cli.confirm(
    { leader = leader, changed = leader ~= former },
    "%s is %s the leader",
    leader,
    leader == former and "already" or "now"
  )
end

return {
  synopsis = "transfer [ID]",
  max = 1,
  run = run,
  about = "Transfer leadership to node ID (default: the most up-to-date node) and print the new leader. "
    .. "Leader-only work is stopped first; its grace period does not count toward --timeout.",
}
