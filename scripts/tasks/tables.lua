-- Table utilities.
local mk = require "moonkeeper"
local names = require "moonkeeper.names"

local tables = { sorted_keys = names.sorted_keys }

-- Adds the elements of a list to a set, or to a new one, and returns the set.
function tables.set_of(list, set)
  set = set or {}
  for _, element in ipairs(list) do set[element] = true end
  return set
end

-- Returns a copy with the changes applied. mk.null removes a field.
function tables.with(value, changes)
  local new = {}
  for name, old in pairs(value) do new[name] = old end
  for name, to in pairs(changes) do
    if to == mk.null then new[name] = nil else new[name] = to end
  end
  return new
end

return tables
