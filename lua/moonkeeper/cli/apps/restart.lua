-- moonkeeper apps restart: gives an app a new Lua state on one node after another.
local cli = require "moonkeeper.cli"
local inspect = require "moonkeeper.cli.apps.inspect"
local mk = require "moonkeeper"

local TIMEOUT_MIN_MS = 30000 -- covers the time limits of all phases of a reload

return function(args, flags)
  local app = args[1]
  local outcomes = mk.array {}
  local exit_code = 0
  local ids, grace_ms = inspect.list_hosts(app, flags)
  cli.set_timeout_ms(math.max(cli.timeout_ms(), TIMEOUT_MIN_MS) + grace_ms)
  local is_changed = false
  local skips_rest = false
  for _, id in ipairs(ids) do
    local outcome = { node = id, outcome = "skipped" }
    outcomes[#outcomes + 1] = outcome
    if not skips_rest then
      local _, err = inspect.request_app("app_restart", id, app, flags.fresh == true)
      if err then
        outcome.outcome = "failed"
        outcome.error = err.message
        exit_code = inspect.report(id, err, ("restart %s on"):format(app))
        -- An app that cannot start again must not be taken down everywhere, so the other nodes are
        -- skipped. An unreachable node says nothing about the app.
        skips_rest = err.code ~= "unreachable"
      else
        outcome.outcome = "restarted"
        is_changed = true
      end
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
