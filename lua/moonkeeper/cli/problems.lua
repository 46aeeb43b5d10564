-- Prints the health problems listed in status replies. Used by the subcommands status and apps hooks.
local cli = require "moonkeeper.cli"

local SIMILAR_SHOWN = 3 -- problems that are printed from a long series of similar ones

local problems = {}

-- Returns each distinct problem once, as { problem, nodes }. The same cause can have another severity on
-- another node, or a remedy that names the node.
local function merge_nodes(statuses)
  local merged = {}
  local by_text = {}
  for _, status in ipairs(statuses) do
    for _, problem in ipairs(status.problems) do
      local text = ("%s\n%s\n%s"):format(problem.severity, problem.cause, problem.remedy)
      if not by_text[text] then
        by_text[text] = { problem = problem, nodes = {} }
        table.insert(merged, by_text[text])
      end
      local nodes = by_text[text].nodes
      if nodes[#nodes] ~= status.id then
        table.insert(nodes, status.id)
      end
    end
  end
  return merged
end

-- Returns the same text for problems that differ only in their numbers and in the name of their subject,
-- such as the same failure of different jobs.
local function shape_of(problem)
  local name = (problem.subject or ""):match "[^/]*$"
  local cause = problem.cause:gsub("[%w_.-]+", function(word)
    return word == name and "*" or word
  end)
  return ("%s %s %s"):format(problem.code, problem.severity, (cause:gsub("%d+", "0")))
end

local function print_problem(entry)
  local problem = entry.problem
  cli.alert(
    problem.severity == "warning" and "warn" or "bad",
    "%s: %s",
    table.concat(entry.nodes, ", "),
    problem.cause
  )
  cli.printf("  %s (%s): %s", problem.severity, problem.code, problem.remedy)
end

-- Prints each problem with its remedy. Identical problems of different nodes are merged, and a long series of
-- similar problems is summarized.
function problems.print(statuses)
  local series = {}
  local by_shape = {}
  for _, entry in ipairs(merge_nodes(statuses)) do
    local shape = shape_of(entry.problem)
    if not by_shape[shape] then
      by_shape[shape] = {}
      table.insert(series, by_shape[shape])
    end
    table.insert(by_shape[shape], entry)
  end
  for _, similar in ipairs(series) do
    local shown = #similar
    if shown > SIMILAR_SHOWN + 1 then -- A summary stands for at least two problems.
      shown = SIMILAR_SHOWN
    end
    for i = 1, shown do
      print_problem(similar[i])
    end
    if shown < #similar then
      cli.printf(
        "and %d similar problems; to list them, run moonkeeper status -o json",
        #similar - shown
      )
    end
  end
end

return problems
