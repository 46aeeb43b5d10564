-- The file of `kv export` and `kv import`: a JSON object that maps keys to values.
--
-- What JSON cannot represent is written as an escape, which is a string that starts with "mk:". An
-- escape can stand for a key as well as for a value, and adds no level of nesting.
--
--   mk:hex:00ff     a string that is not UTF-8
--   mk:number:7     a number that is the key of a table; also nan, inf and -inf
--   mk:text:mk:a    a string that itself starts with "mk:"
local cli = require "moonkeeper.cli"
local mk = require "moonkeeper"

-- The nesting limit of a state machine, less the 3 levels between its root and the value of a key.
local DEPTH_MAX = 21
local NON_FINITE = { nan = 0 / 0, inf = math.huge, ["-inf"] = -math.huge }
local ARRAY = getmetatable(mk.array {})
local INDENT = "  "
-- Indentation can make a value 45 times as large, so one with a longer encoding gets a single line.
local INDENTED_BYTES_MAX = 64 << 10

local file = {}

local HEX_OF_BYTE = {}
local BYTE_OF_HEX = {}
for code = 0, 255 do
  local byte = string.char(code)
  local hex = ("%02x"):format(code)
  HEX_OF_BYTE[byte] = hex
  BYTE_OF_HEX[hex] = byte
end

local function is_nan(value)
  return value ~= value
end

-- ---- writing ------------------------------------------------------------------------------------

local function format_number(number)
  if is_nan(number) then
    return "nan"
  elseif math.abs(number) == math.huge then
    return number > 0 and "inf" or "-inf"
  end
  return cli.to_json(number)
end

-- Returns the JSON text of a value that is not a table.
local function format_scalar(value, is_key)
  if type(value) == "number" then
    local text = format_number(value)
    if is_key or NON_FINITE[text] then
      return ('"mk:number:%s"'):format(text)
    end
    return text
  end
  if type(value) ~= "string" then
    return cli.to_json(value)
  end
  if not utf8.len(value) then
    return '"mk:hex:' .. value:gsub(".", HEX_OF_BYTE) .. '"'
  end
  if value:find "^mk:" then
    return cli.to_json("mk:text:" .. value)
  end
  return cli.to_json(value)
end

-- Orders numbers before strings.
local function is_before(a, b)
  if type(a) ~= type(b) then
    return type(a) == "number"
  end
  return a < b
end

local function sort_keys(map)
  local keys = {}
  for key in pairs(map) do
    keys[#keys + 1] = key
  end
  table.sort(keys, is_before)
  return keys
end

-- `indent` is that of the line on which the value starts, or nil to keep the value on that line.
local function format_value(value, indent)
  if type(value) ~= "table" then
    return format_scalar(value)
  end
  local is_array = getmetatable(value) == ARRAY
  local brackets = is_array and "[%s]" or "{%s}"
  local inner = indent and indent .. INDENT
  local elements = {}
  if is_array then
    for i, element in ipairs(value) do
      elements[i] = format_value(element, inner)
    end
  else
    for i, key in ipairs(sort_keys(value)) do
      elements[i] = format_scalar(key, true) .. ": " .. format_value(value[key], inner)
    end
  end
  if not indent or #elements == 0 then
    return brackets:format(table.concat(elements, ","))
  end
  return brackets:format("\n" .. inner .. table.concat(elements, ",\n" .. inner) .. "\n" .. indent)
end

-- Prints a file. each_entry(visit) must call visit(key, value) for each key, in order.
function file.print(each_entry)
  local is_empty = true
  each_entry(function(key, value)
    local is_small = #cli.to_msgpack(value) <= INDENTED_BYTES_MAX
    cli.write_data((is_empty and "{\n" or ",\n") .. INDENT .. format_scalar(key, true) .. ": ")
    cli.write_data(format_value(value, is_small and INDENT or nil))
    is_empty = false
  end)
  cli.write_data(is_empty and "{}\n" or "\n}\n")
end

-- ---- reading ------------------------------------------------------------------------------------

-- Each function returns the value of an escape, or nil if its text is malformed.
local PARSERS = {}

function PARSERS.hex(text)
  if #text % 2 == 0 and not text:find "%X" then
    return (text:lower():gsub("..", BYTE_OF_HEX))
  end
end

function PARSERS.number(text)
  local number = NON_FINITE[text] or cli.json(text)
  return type(number) == "number" and number or nil
end

function PARSERS.text(text)
  return text
end

local function reject(location, problem)
  cli.fail("invalid", ("cannot import %s: %s"):format(location, problem))
end

local function unescape(value, location)
  if type(value) ~= "string" or not value:find "^mk:" then
    return value
  end
  local kind, text = value:match "^mk:(%a+):(.*)"
  local result = PARSERS[kind] and PARSERS[kind](text)
  if not result then
    reject(location, 'invalid escape. For a text that starts with "mk:", put "mk:text:" before it')
  end
  return result
end

-- Returns a JSON value without escapes, and reuses its lists. `depth` is 0 for the whole file.
local function parse_value(value, location, depth)
  if type(value) ~= "table" then
    return unescape(value, location)
  elseif depth > DEPTH_MAX then
    reject(location, ("a value can have at most %d levels"):format(DEPTH_MAX))
  end
  if getmetatable(value) == ARRAY then
    for i, element in ipairs(value) do
      if type(element) == "string" or type(element) == "table" then
        value[i] = parse_value(element, ("%s[%d]"):format(location, i), depth + 1)
      end
    end
    return value
  end
  local result = setmetatable({}, getmetatable(value))
  for name, element in pairs(value) do
    local inner = ("%s[%s]"):format(location, cli.to_json(name))
    local key = unescape(name, inner)
    if is_nan(key) then
      reject(inner, "a key cannot be NaN")
    elseif result[key] ~= nil then
      reject(inner, "the same key appears with another spelling. Remove one of them")
    end
    result[key] = parse_value(element, inner, depth + 1)
  end
  return result
end

-- Returns the values by key. Exits if the text is invalid. `name` identifies the file in errors.
function file.parse(text, name)
  local document, message = cli.json(text, { any_size = true })
  if message then
    reject(name, message)
  end
  document = cli.decode(document)
  if type(document) ~= "table" or getmetatable(document) == ARRAY then
    reject(name, 'expected a JSON object such as {"app/limit": 10}')
  end
  return parse_value(document, name, 0)
end

return file
