-- moonkeeper reload: reloads a node's scripts.
local cli = require "moonkeeper.cli"

local TIMEOUT_MIN_MS = 30000 -- Reloading a slow script can take several seconds.

local function is_running(app) return (app.generation or 0) > 0 end

local function print_outcomes(id, reply)
  if #reply.apps == 0 then
    cli.printf("%s runs no scripts from its configuration file. For deployed apps: moonkeeper apps list", id)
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
  if not is_running(app) then return ('application "%s" is not running: %s'):format(app.app, app.error) end
  return ('application "%s": %s; generation %d is still running'):format(app.app, app.error, app.generation)
end

local function reload_node(id, flags)
  local reply, exit_code = cli.call("reload", flags.force == true), nil
  if cli.output == "table" then print_outcomes(id, reply) else cli.print(reply) end
  for _, app in ipairs(reply.apps) do
    if app.outcome == "failed" then exit_code = cli.print_error("invalid", describe_failure(app)) end
  end
  if exit_code then cli.exit(exit_code) end
end

-- Stops at the first failure, so that a broken script does not reach the remaining nodes.
local function reload_all(flags)
  local failed_id
  return cli.each_member(function(id)
    if failed_id then return cli.note(("%s was not reloaded, because %s failed."):format(id, failed_id)) end
    failed_id = id -- reload_node() does not return if it fails.
    reload_node(id, flags)
    failed_id = nil
  end)
end

local function run(_, flags)
  local timeout_ms = math.max(cli.timeout_ms(), TIMEOUT_MIN_MS)
  cli.set_timeout_ms(timeout_ms + cli.fetch_grace_ms())
  if flags.all then cli.exit(reload_all(flags)) end
  reload_node(cli.call("status").id, flags)
end

return {
  synopsis = "reload [--all] [--force]", run = run,
  about = "Reread the contacted node's configuration file and reload its scripts, like SIGHUP. If a script "
    .. "fails to load, the old version keeps running and the exit code is 1. Waits up to --timeout for work "
    .. "in progress. See lua/reference/reloading.md for the state that is preserved across a reload.",
  flags = {
    { "all", false, "reload every node, one at a time, and stop at the first failure", "a" },
    { "force", false, "also restart applications whose code is unchanged" },
  },
}
