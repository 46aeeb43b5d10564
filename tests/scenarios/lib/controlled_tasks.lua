-- Clusters that run scripts/controlled_tasks.lua.
local t = require "moonkeeper.test"
local tasks = require "lib.tasks"

local controlled = { SCRIPT = "tests/scenarios/scripts/controlled_tasks.lua" }

--- Returns a started cluster, on which the program "work" takes `run_ms`.
function controlled.start(n, run_ms)
  local c = t.cluster { n = n, scripts = { controlled.SCRIPT } }
  c:program("work", { run_ms = run_ms or 100, stop_ms = 50 })
  tasks.start(c)
  return c
end

--- Returns the names of the tasks whose attempts have started, in that order.
function controlled.list_starts(c)
  local names = {}
  for i, program in ipairs(c:programs "work") do
    names[i] = program.arguments
  end
  return table.concat(names, " ")
end

--- Returns the problems of the apps on the first node.
function controlled.list_problems(c)
  local problems = {}
  for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
    if problem.code == "app_report" then
      table.insert(problems, problem)
    end
  end
  return problems
end

return controlled
