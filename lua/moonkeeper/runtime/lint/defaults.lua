-- The warning about `mk.kv.get(key) or DEFAULT`, which treats a failed read as a missing key.
--
-- In addition to the values of lint/walker.lua, there are:
--   { get }        the value that mk.kv.get returns, where `get` is a lint.Get
--   { defaulted }  a result of `or`, with the list of each lint.Get for which it supplies a default
local WARNING = "the default also replaces a failed mk.kv.get; check its error first, as in "
  .. "local value, err = mk.kv.get(key); assert(not err, err)"

-- The operators that test their first operand.
local TESTS = { ["not"] = true, ["and"] = true, ["=="] = true, ["~="] = true }

---@class lint.Get
---@field is_checked boolean? True if the script receives the error, or tests the value.
---@field has_default boolean? True if the value is the left operand of an `or` that is not a condition.

local defaults = {}

--- Returns the lint.Get of a call's result, or nil. A function that only returns the result of
--- mk.kv.get is treated like mk.kv.get, and tonumber passes on its argument's lint.Get. A new
--- lint.Get is also stored in the call's field `get`.
---@param call lint.Call
function defaults.describe_result(call)
  if call.path == "tonumber" then
    return call.arguments[1] and call.arguments[1].get
  end
  local returns = call.callee.returns
  local returned = returns and #returns == 1 and returns[1].get
  if call.path == "mk.kv.get" or (returned and not returned.is_checked) then
    call.get = {}
  end
  return call.get
end

--- Receives a condition, in which `or` supplies no default.
function defaults.test(value)
  if value.get then
    value.get.is_checked = true
  end
  for _, get in ipairs(value.defaulted or {}) do
    get.has_default = false
  end
end

--- Receives an operator, and adds `get` and `defaulted` to the result of `and` and `or`. Whether an
--- `or` supplies a default is not known yet, because the whole expression may turn out to be a
--- condition. The result therefore lists the defaults within it, so that test() can take them back.
function defaults.operate(operator, left, right, result)
  if TESTS[operator] then
    defaults.test(left)
  end
  if operator ~= "or" and operator ~= "and" then
    return
  end
  result.get = right.get -- Only the right operand can become the result without having been tested.
  result.defaulted = {}
  for _, operand in ipairs { left, right } do
    for _, get in ipairs(operand.defaulted or {}) do
      table.insert(result.defaulted, get)
    end
  end
  -- Neither `or nil` nor `or error(...)` supplies a value.
  local is_default = not right.is_nil and not (right.call and right.call.path == "error")
  if operator == "or" and left.get and is_default then
    left.get.has_default = true
    table.insert(result.defaulted, left.get)
  end
end

--- Calls warn(at, message) for each unchecked read that has a default.
---@param calls lint.Call[] All calls of the file.
function defaults.check(calls, warn)
  for _, call in ipairs(calls) do
    if call.get and call.get.has_default and not call.get.is_checked then
      warn(call.at, WARNING)
    end
  end
end

return defaults
