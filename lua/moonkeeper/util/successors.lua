-- Decides whether a health problem has ended, or has only turned into another one.
--
-- A problem is a *successor* of another if a chain of rows in src/wire/problem_codes.def leads to its code,
-- and the subject of one contains that of the other. The subject "" contains all subjects, and APP contains
-- APP/NAME. A problem is not announced as resolved while a successor is active.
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

--- Returns true if `later` is a successor of `earlier`.
---@param later { code: string, subject: string }
---@param earlier { code: string, subject: string }
function successors.is_successor(later, earlier)
  reachable[earlier.code] = reachable[earlier.code] or add_reachable({}, earlier.code)
  if not reachable[earlier.code][later.code] then
    return false
  end
  return contains(later.subject, earlier.subject) or contains(earlier.subject, later.subject)
end

return successors
