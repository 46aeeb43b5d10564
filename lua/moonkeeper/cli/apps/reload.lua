-- moonkeeper apps reload: reloads a node's scripts.
--
-- The generation of an app numbers its successive Lua states on a node. A local app comes from the
-- node's configuration file, and a deployed app from the replicated state.
local cli = require "moonkeeper.cli"
local mk = require "moonkeeper"
local survey = require "moonkeeper.cli.survey"

local TIMEOUT_MIN_MS = 30000 -- Reloading a slow script can take several seconds.

local requested_timeout_ms -- the value of --timeout

local function is_running(app)
  return (app.generation or 0) > 0
end

local function print_outcomes(id, reply)
  if #reply.apps == 0 then
    cli.printf("%s runs no apps", id)
  else
    cli.print_list(reply.apps, "NODE|APP|OUTCOME|>GENERATION", function(app)
      local style = app.outcome == "failed" and "bad" or "good"
      return { id, app.app, { app.outcome, style }, is_running(app) and app.generation or "-" }
    end)
  end
  if #reply.restart > 0 then
    cli.printf("Changed settings that require a restart: %s", table.concat(reply.restart, ", "))
  end
end

local function describe_failure(app)
  if not is_running(app) then
    return ('app "%s" is not running: %s'):format(app.app, app.error)
  end
  return ('app "%s": %s; generation %d is still running'):format(app.app, app.error, app.generation)
end

-- Reloads the contacted node. Returns the outcomes of its apps, and an error if the result lacks
-- the deployed apps. The reply to "reload" covers only local apps. For the deployed ones,
-- "app_reloads" returns a count of reloads and, when it is given that count, waits for the next
-- reload.
local function request_reload(flags)
  local before, count_err = cli.request "app_reloads"
  local reply = cli.decode(cli.call("reload", flags.force == true))
  if not before then
    return reply, count_err
  end
  -- The longer timeout is meant for slow scripts, and not for a node that waits for a leader.
  local status = cli.request "status"
  local is_starting = status and survey.is_starting(status)
  local timeout_ms = is_starting and requested_timeout_ms or cli.timeout_ms()
  local deployed, err = cli.request("app_reloads", before.reloads, timeout_ms)
  if err and is_starting and survey.lacks_leader(status) then
    err.code = "not_leader"
  end
  if deployed then
    for _, app in ipairs(cli.decode(deployed.apps) or {}) do
      table.insert(reply.apps, app)
    end
  end
  return reply, err
end

-- Reloads the contacted node, whose ID is `id`, and adds its reply to `report`. Prints the reply,
-- unless it is part of a report for all nodes that reload_all() prints. Exits if the reload has
-- failed for any app.
local function reload_node(id, flags, report)
  local reply, err = request_reload(flags)
  reply.node = id
  reply.changed = false
  for _, app in ipairs(reply.apps) do
    if app.outcome ~= "failed" and app.outcome ~= "unchanged" then
      reply.changed = true
    end
  end
  table.insert(report.nodes, reply)
  report.changed = report.changed or reply.changed
  local has_answer = not err or #reply.apps > 0 or #reply.restart > 0
  if has_answer and cli.output == "table" then
    print_outcomes(id, reply)
  elseif has_answer and not flags.all then
    cli.print(reply)
  end
  local exit_code
  if err then
    exit_code = cli.report(err)
  end
  for _, app in ipairs(reply.apps) do
    if app.outcome == "failed" then
      exit_code = cli.print_error("invalid", describe_failure(app))
    end
  end
  if exit_code then
    cli.exit(exit_code)
  end
end

-- Stops at the first failure, so that a broken script does not reach the remaining nodes.
local function reload_all(flags, report)
  local failed_id
  local exit_code = cli.each_member(function(id)
    if failed_id then
      return cli.note(("%s was not reloaded, because %s failed."):format(id, failed_id))
    end
    -- If reload_node() fails, it does not return, and each_member() continues with the next member.
    failed_id = id
    reload_node(id, flags, report)
    failed_id = nil
  end)
  if cli.output ~= "table" then
    cli.print(report)
  end
  cli.exit(exit_code)
end

local function run(_, flags)
  requested_timeout_ms = cli.timeout_ms()
  local timeout_ms = math.max(requested_timeout_ms, TIMEOUT_MIN_MS)
  cli.set_timeout_ms(timeout_ms + cli.fetch_grace_ms())
  local report = { nodes = mk.array {}, changed = false }
  if flags.all then
    return reload_all(flags, report)
  end
  reload_node(cli.call("status").id, flags, report)
end

return {
  name = "reload",
  synopsis = "apps reload [--all] [--force]",
  run = run,
  summary = "reload a node's apps",
  about = "Reread the contacted node's configuration file and reload its apps, like SIGHUP. Deployed "
    .. "apps read their secrets again. If an app "
    .. "fails to load, the old version keeps running and the exit code is 1. Waits up to --timeout for work "
    .. "in progress. See lua/reference/scripts.md for the state that is preserved across a reload.",
  flags = {
    { "all", false, "reload every node, one at a time, and stop at the first failure", "a" },
    { "force", false, "also restart apps whose code is unchanged" },
  },
}
