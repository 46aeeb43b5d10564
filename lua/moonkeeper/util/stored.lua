-- Reads the fields of replicated records. An operator can edit a record, so a field may have any
-- type. Each function returns the value if it has the expected type, and otherwise an empty one.
local stored = {}

function stored.count(value)
  return math.type(value) == "integer" and math.max(0, value) or 0
end

function stored.table(value)
  return type(value) == "table" and value or {}
end

return stored
