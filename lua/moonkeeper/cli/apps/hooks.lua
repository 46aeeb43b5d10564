-- moonkeeper apps hooks: lists script hooks and their statistics, and lets a commit hook skip an
-- entry.
local cli = require "moonkeeper.cli"
local inspect = require "moonkeeper.cli.apps.inspect"
local mk = require "moonkeeper"
local problems = require "moonkeeper.cli.problems"
local survey = require "moonkeeper.cli.survey"

local NO_SCRIPTS = [[
%s %s no apps. Deploy one to all nodes:
    moonkeeper apps deploy demo demo.lua
or try one in a local cluster: moonkeeper dev demo.lua]]

local NO_HOOKS = [[
The scripts have no hooks. A script adds one with mk.on:
    local mk = require "moonkeeper"
    mk.on("leader_elected", function(ev) mk.log.info(ev.leader_id) end)]]

local function to_row(id, hook)
  -- A while_leader hook runs for as long as the node is leader, so latency does not apply.
  local latency = hook.event == "while_leader" and "-" or ("%.1f"):format(hook.p99_us / 1000)
  local state = hook.is_failing and "failing" or hook.state
  return {
    id,
    hook.app,
    hook.event,
    hook.name,
    { state, state == "on" and "good" or "bad" },
    hook.calls,
    { hook.errors, hook.errors > 0 and "warn" or "plain" },
    hook.lag,
    latency,
    hook.dropped,
  }
end

local function print_empty_hint(statuses)
  local ids = {}
  for i, status in ipairs(statuses) do
    if #status.apps > 0 then
      return cli.printf(NO_HOOKS)
    end
    ids[i] = status.id
  end
  cli.printf(NO_SCRIPTS, table.concat(ids, ", "), #ids == 1 and "runs" or "run")
end

local function list()
  if cli.output ~= "table" then
    local status = cli.call "status"
    if status.deployed_apps and survey.is_starting(status) then
      cli.note(status.id .. " has not started the deployed apps yet")
    end
    return cli.print(cli.call "hooks")
  end
  local rows = {}
  local statuses = {}
  local exit_code = 0
  local cluster = survey.collect_settled()
  local has_gaps = survey.note_gaps(cluster)
  for _, node in ipairs(cluster.nodes) do
    local hooks, err = nil, node.err
    if node.status then
      hooks, err = survey.ask(node, "hooks")
    end
    if hooks then
      for _, hook in ipairs(hooks) do
        rows[#rows + 1] = to_row(node.id, hook)
      end
      statuses[#statuses + 1] = node.status
    else
      has_gaps = true
      local cause = err and err.message or "cannot reach it"
      exit_code = cli.print_error("unreachable", ("%s: %s"):format(node.id, cause))
    end
  end
  if #rows > 0 then
    cli.table("NODE|APP|EVENT|HOOK|STATE|>CALLS|>ERRORS|>LAG|>P99 MS|>DROPPED", rows)
  elseif not has_gaps then
    print_empty_hint(statuses)
  end
  problems.print(statuses)
  cli.exit(exit_code)
end

-- `ids` are the nodes on which a hook has skipped the entry.
local function confirm_skip(app, index, hook, ids)
  local result = { app = app, index = index, nodes = ids, changed = #ids > 0 }
  if result.changed then
    cli.confirm(result, "%s has given up on entry %d on %s", app, index, table.concat(ids, ", "))
  else
    local format = "no hook of %s%s is failing on entry %d, or has a gap that ends there"
    cli.confirm(result, format, app, hook and (' named "%s"'):format(hook) or "", index)
  end
end

local function skip(args, flags)
  local app = args[2]
  local index = cli.integer(args[3] or "")
  if not index or index == 0 then
    cli.usage_error "hooks skip requires an app and a log index"
  end
  -- The command also acknowledges a gap, which is a range of entries that a hook has missed. A node
  -- keeps reporting a gap after the app has gone, so the nodes that do not run the app are asked
  -- too.
  local ids = inspect.members(flags)
  local changed_ids = mk.array {}
  local exit_code = 0
  local unknown_count = 0
  for _, id in ipairs(ids) do
    local reply, err = inspect.request_app("hook_skip", id, app, index, flags.hook)
    if err and err.code == "not_found" then
      unknown_count = unknown_count + 1
    elseif err then
      exit_code = inspect.report(id, err, "skip the entry on")
    end
    if reply and reply.hooks > 0 then
      changed_ids[#changed_ids + 1] = id
    end
  end
  if unknown_count == #ids then
    inspect.fail_unknown_app(app, flags)
  end
  if exit_code == 0 or changed_ids[1] then -- Otherwise, the hook may be on a node that has failed.
    confirm_skip(app, index, flags.hook, changed_ids)
  end
  if exit_code ~= 0 then
    cli.note "Repeat the command later for the nodes that have not answered."
  end
  cli.exit(exit_code)
end

local function run(args, flags)
  if args[1] == "skip" then
    return skip(args, flags)
  end
  if args[1] then
    cli.usage_error(('unknown action "%s"'):format(args[1]))
  end
  if flags.node or flags.hook then
    cli.usage_error "--node and --hook apply only to hooks skip"
  end
  list()
end

return {
  name = "hooks",
  arguments = "[skip APP INDEX]",
  max = 3,
  run = run,
  keywords = "skip",
  summary = "list the hooks of apps, or skip an entry",
  about = [[
List the script hooks on all nodes, with call and error counts. With -o json,
list only the hooks on the contacted node.

  skip  Move each commit hook of APP that is failing on the log entry INDEX past
        that entry, and stop reporting a gap that ends at INDEX. moonkeeper
        status shows the index.]],
  flags = {
    { "node", "ID", "skip only on this node" },
    { "hook", "NAME", "skip only for this hook" },
  },
}
