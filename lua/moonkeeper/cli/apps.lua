-- Reports the application errors in status replies, for the status and hooks subcommands.
local cli = require "moonkeeper.cli"

local apps = {}

local function is_set(text) return text ~= nil and text ~= "" end

local function each_problem(app, report)
  if is_set(app.reload_error) then
    report("warn", ('cannot reload application "%s", generation %d is still running: %s'):format(
      app.app, app.generation, app.reload_error))
  end
  for _, alert in ipairs(app.alerts or {}) do
    report("warn", ('application "%s": %s'):format(app.app, alert))
  end
  if is_set(app.error) then report("bad", ('application "%s" failed: %s'):format(app.app, app.error)) end
end

-- Prints load errors and alerts, merging identical messages from different nodes.
function apps.print_problems(statuses)
  local problems, by_text = {}, {}
  for _, status in ipairs(statuses) do
    for _, app in ipairs(status.apps) do
      each_problem(app, function(style, text)
        if not by_text[text] then
          by_text[text] = { style = style, text = text, nodes = {} }
          table.insert(problems, by_text[text])
        end
        table.insert(by_text[text].nodes, status.id)
      end)
    end
  end
  for _, problem in ipairs(problems) do
    cli.alert(problem.style, "%s: %s", table.concat(problem.nodes, ", "), problem.text)
  end
end

return apps
