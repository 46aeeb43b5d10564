-- Reads the fields of replicated records. An operator can edit a record, so a field may have any type. Each
-- function returns the value if it has the expected type, and otherwise an empty one.
local stored = {}

function stored.count(value) return math.type(value) == "integer" and math.max(0, value) or 0 end

function stored.table(value) return type(value) == "table" and value or {} end

-- Joins the elements of a list, such as `argv`, with spaces.
function stored.words(value)
  local words = {}
  for i, word in ipairs(stored.table(value)) do words[i] = tostring(word) end
  return table.concat(words, " ")
end

return stored
