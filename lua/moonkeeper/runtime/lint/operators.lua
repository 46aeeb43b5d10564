-- Evaluates operators for the strict check, as far as its warnings need their results.
local operators = {}

--- Returns the value of a constant string key of a table constructor, or nil.
function operators.find_key(value, name)
  for _, key in ipairs(value and value.keys or {}) do
    if key.name == name then
      return key.value
    end
  end
end

return operators
