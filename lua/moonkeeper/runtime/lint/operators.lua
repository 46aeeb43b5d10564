-- Evaluates operators for the strict check, as far as its warnings need their results: arithmetic on
-- constants, and conditions that show that this node is the leader.
--
-- In addition to the values of lint/walker.lua, there are:
--   { leads_if_true }   a condition such as `ev.is_self`
--   { leads_if_false }  a condition such as `not ev.is_self`
--   { is_node_info }    the result of mk.info
--   { is_own_id }       its field `id`
local operators = {}

local ARITHMETIC = {
  ["+"] = function(a, b)
    return a + b
  end,
  ["-"] = function(a, b)
    return a - b
  end,
  ["*"] = function(a, b)
    return a * b
  end,
  ["/"] = function(a, b)
    return a / b
  end,
}

--- Returns true if a condition can hold only on the leader. That includes a condition that never holds, and
--- the field `is_self` of a parameter, which is taken to be an event about the leader.
function operators.leads_if_true(value)
  return value.leads_if_true or value.name == "is_self" or value.boolean == false
end

local leads_if_true = operators.leads_if_true

-- Returns true if a condition can be false only on the leader. That includes a condition that is never false.
local function leads_if_false(value)
  return value.leads_if_false or value.boolean == true
end

local function negate(value)
  if value.boolean ~= nil then
    return { boolean = not value.boolean }
  end
  return { leads_if_true = leads_if_false(value), leads_if_false = leads_if_true(value) }
end

--- Returns only what is known about the truth of a value, like `not not value`.
function operators.to_condition(value)
  return negate(negate(value))
end

local function conjoin(left, right)
  return {
    leads_if_true = leads_if_true(left) or leads_if_true(right),
    leads_if_false = leads_if_false(left) and leads_if_false(right),
  }
end

-- Returns the result of `field == other`, or nil if it says nothing about the leadership. It recognizes
-- `condition == true`, `ev.leader_id == mk.info().id`, and `ev.to == "leader"` for the event role_change.
local function compare(field, other)
  if other.boolean ~= nil then
    return other.boolean and operators.to_condition(field) or negate(field)
  end
  local names_this_node = field.name == "leader_id" and other.is_own_id
  local names_the_role = field.name == "to" and other.string == "leader"
  if names_this_node or names_the_role then
    return { leads_if_true = true }
  end
end

--- Returns a new value for the result of an operator. `right` is nil if the operator is unary.
function operators.evaluate(operator, left, right)
  if operator == "not" then
    return negate(left)
  elseif operator == "and" then
    return conjoin(left, right)
  elseif operator == "or" then
    return negate(conjoin(negate(left), negate(right))) -- De Morgan's law
  elseif operator == "==" then
    return compare(left, right) or compare(right, left) or {}
  elseif operator == "~=" then
    return negate(operators.evaluate("==", left, right))
  elseif ARITHMETIC[operator] and left.number and right and right.number then
    return { number = ARITHMETIC[operator](left.number, right.number) }
  end
  return {}
end

--- Returns the value of a constant string key of a table constructor, or nil.
function operators.find_key(value, name)
  for _, key in ipairs(value and value.keys or {}) do
    if key.name == name then
      return key.value
    end
  end
end

--- Returns the value of a field that the file never assigns, or nil.
function operators.index(value, name)
  if value.is_node_info and name == "id" then
    return { is_own_id = true }
  end
  -- Only a number or a function, which has `returns`, is followed. Other values, such as a table of options,
  -- could be changed through any mention of the outer table.
  local field = operators.find_key(value, name)
  if field and (field.number or field.returns) then
    return field
  end
end

return operators
