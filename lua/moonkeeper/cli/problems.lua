-- Prints the health problems listed in status replies. Used by the status and hooks subcommands.
local cli = require "moonkeeper.cli"

local problems = {}

-- Prints each problem with its remedy, merging identical problems from different nodes.
function problems.print(statuses)
  local groups, by_cause = {}, {}
  for _, status in ipairs(statuses) do
    for _, problem in ipairs(status.problems) do
      if not by_cause[problem.cause] then
        by_cause[problem.cause] = { problem = problem, nodes = {} }
        table.insert(groups, by_cause[problem.cause])
      end
      table.insert(by_cause[problem.cause].nodes, status.id)
    end
  end
  for _, group in ipairs(groups) do
    local problem = group.problem
    cli.alert(problem.severity == "warning" and "warn" or "bad", "%s: %s", table.concat(group.nodes, ", "),
      problem.cause)
    cli.printf("  %s (%s): %s", problem.severity, problem.code, problem.remedy)
  end
end

return problems
