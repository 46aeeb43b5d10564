-- moonkeeper apps restart: gives an app a new Lua state on one node after another.
local cli = require "moonkeeper.cli"
local inspect = require "moonkeeper.cli.apps.inspect"
local mk = require "moonkeeper"

local TIMEOUT_MIN_MS = 30000 -- covers the time limits of all phases of a reload

return function(args, flags)
  local app, outcomes, exit_code = args[1], mk.array {}, 0
  local ids, grace_ms = inspect.list_hosts(app, flags)
  cli.set_timeout_ms(math.max(cli.timeout_ms(), TIMEOUT_MIN_MS) + grace_ms)
  local is_changed, has_failed = false, false
  for _, id in ipairs(ids) do
    local outcome = { node = id, outcome = "skipped" }
    outcomes[#outcomes + 1] = outcome
    if not has_failed then
      local _, err = inspect.request_app("app_restart", id, app, flags.fresh == true)
      outcome.outcome, outcome.error = err and "failed" or "restarted", err and err.message
      if err then
        exit_code = inspect.report(id, err, ("restart %s on"):format(app))
      end
      -- An app that cannot start again must not be taken down everywhere.
      is_changed, has_failed = is_changed or not err, err and err.code ~= "unreachable"
    end
  end
  if cli.output == "json" then
    cli.print { app = app, changed = is_changed, nodes = outcomes }
  else
    cli.print_list(outcomes, "NODE|OUTCOME", function(item)
      return { item.node, item.outcome }
    end)
  end
  cli.exit(exit_code)
end
