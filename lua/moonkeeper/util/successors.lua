-- Decides whether a health problem has ended, or has only turned into another one.
--
-- src/wire/problem_codes.def lists the codes into which each code can turn. A problem is a
-- *successor* of another if a chain of such steps leads to its code, and either subject contains
-- the other. The subject "" contains all subjects, and APP contains APP/NAME. A problem is not
-- announced as resolved while a successor is active.
local core = require "moonkeeper.core"

local successors = {}

local reachable = {} -- by code, the set of the codes that a chain leads to

local function add_reachable(set, code)
  for _, later in ipairs(core.health.successors(code)) do
    if not set[later] then
      set[later] = true
      add_reachable(set, later)
    end
  end
  return set
end

local function contains(outer, inner)
  return outer == "" or outer == inner or inner:sub(1, #outer + 1) == outer .. "/"
end

--- Returns a list of problems grouped by code, for successors.find().
function successors.index(problems)
  local by_code = {}
  for _, problem in ipairs(problems) do
    by_code[problem.code] = by_code[problem.code] or {}
    table.insert(by_code[problem.code], problem)
  end
  return by_code
end

--- Returns the problems in an index that are successors of `earlier`, in no particular order.
---@param earlier { code: string, subject: string }
function successors.find(earlier, index)
  local found = {}
  reachable[earlier.code] = reachable[earlier.code] or add_reachable({}, earlier.code)
  for code in pairs(reachable[earlier.code]) do
    for _, later in ipairs(index[code] or {}) do
      if contains(later.subject, earlier.subject) or contains(earlier.subject, later.subject) then
        table.insert(found, later)
      end
    end
  end
  return found
end

return successors
