-- Reads the fields of a worker's record, which may have any type after an operator has edited it.
local stored = {}

function stored.count(value) return math.type(value) == "integer" and math.max(0, value) or 0 end

function stored.table(value) return type(value) == "table" and value or {} end

return stored
