-- Parses the annotations in lua/moonkeeper/meta. A type is a list of alternatives, and has its
-- `text`:
--
--   { name }              a primitive type, a class or an alias
--   { literal }           a string or true
--   { fields }            a record
--   { key, value }        a map or a list
--   { name, parameters }  a function
local text, at

local function take(pattern)
  local found, after = text:match("^(" .. pattern .. ")()", at)
  at = after or at
  return found
end

local parse_type

-- Parses "name: type, ..." and the closing bracket. Returns the types by name and by position.
local function parse_members(closing)
  local by_name, list = {}, {}
  while not take(" ?" .. closing) do
    take ",? ?"
    local name = assert(take "[%w_.%[%]]+", text)
    by_name[name] = take "%??: " and parse_type() or { { name = "any" } }
    table.insert(list, by_name[name])
  end
  return by_name, list
end

local function parse_primary()
  if take "%(" then
    local inner = parse_type()
    assert(take "[^)]*%)", text)
    return inner
  elseif take "{" then
    return { { fields = parse_members "}" } }
  elseif take "table<" then
    local key, _, value = parse_type(), take ", ?", parse_type()
    assert(take ">", text)
    return { { key = key, value = value } }
  elseif take "async fun%(" or take "fun%(" then
    local _, parameters = parse_members "%)"
    if take ": " then
      repeat
        parse_type()
      until text:find("^, [%w_]+:", at) or not take ", "
    end
    return { { name = "function", parameters = parameters } }
  end
  local quoted = take '"[^"]*"'
  if quoted then
    return { { literal = quoted:sub(2, -2) } }
  end
  local name = assert(take "[%w_.]+", text)
  if name == "true" or name == "false" then
    return { { literal = name == "true" } }
  end
  return { { name = name:find "^%u$" and "any" or name } } -- A single letter is a generic type.
end

function parse_type()
  local first, union = at, {}
  repeat
    local part = parse_primary()
    while take "%[%]" do
      part = { { key = { { name = "integer" } }, value = part } }
    end
    table.move(part, 1, #part, #union + 1, union)
    if take "%?" then
      table.insert(union, { name = "nil" })
    end
  until not take "|"
  union.text = text:sub(first, at - 1)
  return union
end

local classes = {} -- { parent, fields, functions } by name; a module such as mk.kv is a class too
local aliases = {}
local class, alias
local signature = { parameters = {}, results = {} }

local function add_function(owner, separator, name, parameters)
  local is_method = separator == ":"
  if is_method then
    owner = "mk." .. owner
  end
  signature.name, signature.callbacks = owner .. separator .. name, {}
  local position = is_method and 1 or 0
  for parameter in parameters:gmatch "[^, ]+" do
    position = position + 1
    local declared = signature.parameters[parameter]
    signature.callbacks[position] = declared and declared[1].parameters
  end
  classes[owner].functions[name] = signature
  signature = { parameters = {}, results = {} }
end

local function parse_line()
  if take "%-%-%-@class " then
    local name = take "[%w_.]+"
    class = { parent = take ": " and take "[%w_.]+", fields = {}, functions = {} }
    classes[name] = class
  elseif take "%-%-%-@field " then
    local name = take "%S+ ":sub(1, -2)
    class.fields[name] = parse_type()
  elseif take "%-%-%-@alias %(partial%) " or take "%-%-%-@alias " then
    local name = take "%S+"
    alias = take " " and parse_type() or {}
    aliases[name] = alias
  elseif take "%-%-%-| " then
    table.insert(alias, parse_type()[1])
  elseif take "%-%-%-@param " then
    local name = take "%S+ ":sub(1, -2)
    signature.parameters[name] = parse_type()
  elseif take "%-%-%-@return " then
    repeat
      table.insert(signature.results, parse_type())
      signature.is_variadic = take " [%w_.]+" == " ..."
    until not take ", "
  elseif take "function " then
    add_function(text:match "^function (.*)([.:])([%w_]+)%((.*)%)")
  end
end

for _, path in ipairs { ... } do
  for line in io.lines(path) do
    text, at = line, 1
    parse_line()
  end
end

return classes, aliases
