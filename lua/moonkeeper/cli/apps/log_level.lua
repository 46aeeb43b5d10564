-- moonkeeper apps log-level: shows or changes the log level of running nodes.
local cli = require "moonkeeper.cli"
local inspect = require "moonkeeper.cli.apps.inspect"
local mk = require "moonkeeper"

return function(args, flags)
  local new_level = args[1] -- nil if the levels are only shown
  local items = mk.array {}
  local exit_code = 0
  local changed = false
  for _, id in ipairs(inspect.members(flags)) do
    local level, err = inspect.request(id, "log_level")
    if level and new_level and level ~= new_level then
      level, err = inspect.request(id, "log_level", new_level)
      if not err then
        changed = true
      end
    end
    if err then
      exit_code = inspect.report(id, err, new_level and "set the log level of" or "inspect")
    else
      items[#items + 1] = { node = id, level = level }
    end
  end
  if new_level and cli.output == "json" then
    cli.print { nodes = items, changed = changed }
  else
    cli.print_list(items, "NODE|LEVEL", function(item)
      return { item.node, item.level }
    end)
  end
  cli.exit(exit_code)
end
