-- moonkeeper hooks: lists script hooks and their statistics.
local cli = require "moonkeeper.cli"
local problems = require "moonkeeper.cli.problems"

local NO_SCRIPTS = [[
%s %s no scripts. Deploy one to all nodes:
    moonkeeper apps deploy demo demo.lua
or try one in a local cluster: moonkeeper dev demo.lua]]

local NO_HOOKS = [[
The scripts have no hooks. A script adds one with mk.on:
    local mk = require "moonkeeper"
    mk.on("leader_elected", function(ev) mk.log.info(ev.leader_id) end)]]

local function to_row(id, hook)
  -- A while_leader hook runs for as long as the node is leader, so latency does not apply.
  local latency = hook.event == "while_leader" and "-" or ("%.1f"):format(hook.p99_us / 1000)
  return {
    id, hook.app, hook.event, hook.name, { hook.state, hook.state == "on" and "good" or "bad" }, hook.calls,
    { hook.errors, hook.errors > 0 and "warn" or "plain" }, hook.lag, latency, hook.dropped,
  }
end

local function print_empty_hint(statuses)
  local ids = {}
  for i, status in ipairs(statuses) do
    if #status.apps > 0 then return print(NO_HOOKS) end
    ids[i] = status.id
  end
  cli.printf(NO_SCRIPTS, table.concat(ids, ", "), #ids == 1 and "runs" or "run")
end

local function run()
  if cli.output ~= "table" then return cli.print(cli.call "hooks") end
  local rows, statuses = {}, {}
  local exit_code = cli.each_member(function(id)
    for _, hook in ipairs(cli.call "hooks") do rows[#rows + 1] = to_row(id, hook) end
    statuses[#statuses + 1] = cli.call "status"
  end)
  if #rows > 0 then
    cli.table("NODE|APP|EVENT|HOOK|STATE|>CALLS|>ERRORS|>LAG|>P99 MS|>DROPPED", rows)
  elseif #statuses > 0 then
    print_empty_hint(statuses)
  end
  problems.print(statuses)
  cli.exit(exit_code)
end

return {
  synopsis = "hooks", run = run,
  about = "List the script hooks on all nodes, with call and error counts. With -o json, list only the hooks "
    .. "on the contacted node.",
}
