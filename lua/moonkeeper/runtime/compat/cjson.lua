-- lua-cjson with the extensions of OpenResty, on top of mk.json.
local core = require "moonkeeper.core"
local json = require "moonkeeper.api.json"
local unsupported = require("moonkeeper.runtime.compat").unsupported

local DEPTH_MAX = 100 -- This detects cycles. mk.json has a lower limit.
-- An array that is longer than SPARSE_SAFE may have at most SPARSE_RATIO positions for each of its
-- values.
local SPARSE_RATIO = 2
local SPARSE_SAFE = 10
local ARRAY = getmetatable(core.array())

-- Returns the greatest key if all keys are positive integers, and otherwise nil.
local function measure_array(t)
  local size = 0
  local count = 0
  for key in pairs(t) do
    if math.type(key) ~= "integer" or key < 1 then
      return nil
    end
    size = math.max(size, key)
    count = count + 1
  end
  if size > SPARSE_SAFE and size > count * SPARSE_RATIO then
    core.usage_error "cannot encode an excessively sparse array"
  end
  return size
end

-- Unlike mk.json, cjson writes 1.0 as 1, fills the holes of an array, and accepts numbers as keys.
-- is_empty_object selects whether an empty table becomes {} or [], unless it is marked as an array.
local function normalize(value, is_empty_object, depth)
  if value == nil then
    return core.null
  end
  if type(value) == "number" then
    return math.tointeger(value) or value
  end
  if type(value) ~= "table" then
    return value
  end
  if depth > DEPTH_MAX then
    core.usage_error "cannot encode a table with excessive nesting"
  end
  local copy = {}
  local size = measure_array(value)
  local is_array = size ~= nil
  if size == 0 and is_empty_object then
    is_array = getmetatable(value) == ARRAY
  end
  if is_array then
    for i = 1, size do
      copy[i] = normalize(value[i], is_empty_object, depth + 1)
    end
    return core.array(copy)
  end
  for key, item in pairs(value) do
    local name = type(key) == "number" and tostring(key) or key
    copy[name] = normalize(item, is_empty_object, depth + 1)
  end
  return copy
end

local function decode(text)
  local value, err = core.json.decode_lenient(text)
  if err then
    core.usage_error(err.message)
  end
  return value
end

local function keep_raising(fn)
  return fn
end

-- The functions of cjson.safe return nil and a message instead of raising an error.
local function make_safe(fn)
  return function(argument)
    local ok, result = pcall(fn, argument)
    if ok then
      return result
    end
    if type(result) ~= "string" then
      error(result, 0) -- The task was canceled.
    end
    return nil, result
  end
end

-- Returns an instance of the module with its own settings. `wrap` is keep_raising or make_safe.
local function new(wrap)
  local is_empty_object = true
  return unsupported(
    "cjson.",
    [[decode_invalid_numbers decode_max_depth encode_invalid_numbers
    encode_keep_buffer encode_max_depth encode_number_precision encode_sparse_array]],
    {
      null = core.null,
      empty_array = core.array(),
      array_mt = ARRAY,
      empty_array_mt = ARRAY,
      new = function()
        return new(wrap)
      end,
      decode = wrap(decode),
      encode = wrap(function(value)
        return json.encode(normalize(value, is_empty_object, 1))
      end),
      encode_empty_table_as_object = function(setting)
        is_empty_object = setting and setting ~= "off"
      end,
      -- An empty array always survives a round trip, and a slash is never escaped.
      decode_array_with_array_mt = function() end,
      encode_escape_forward_slash = function() end,
    }
  )
end

return { cjson = new(keep_raising), ["cjson.safe"] = new(make_safe) }
