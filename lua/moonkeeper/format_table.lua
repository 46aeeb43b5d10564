-- Formats a table for the log as one line of bounded length. The order of its fields is deterministic. Called
-- by src/script/debug/display.c, which provides abridge() and is_plain_table().
local core = require "moonkeeper.core"

local BYTES_MAX, DEPTH_MAX = 2000, 5
local KEYS_MAX = 1000 -- A larger table shows only its sequence, because sorting would delay the app.
local SECRET_NAMES = {
  "password",
  "passwd",
  "secret",
  "token",
  "authorization",
  "cookie",
  "api.?key",
  "private.?key",
}

local function is_secret_name(key)
  for _, pattern in ipairs(SECRET_NAMES) do
    if type(key) == "string" and key:sub(-64):lower():find(pattern) then
      return true
    end
  end
  return false
end

local function is_before(a, b)
  if type(a) ~= type(b) then
    return type(a) < type(b)
  end
  if type(a) == "boolean" then
    return b and not a
  end
  return a < b
end

-- Returns the keys that have an order, and a text that stands for any others.
local function list_keys(t)
  local keys, count = {}, 0
  for key in next, t do
    count = count + 1
    if count > KEYS_MAX then
      keys = {}
      while #keys < KEYS_MAX and rawget(t, #keys + 1) ~= nil do
        keys[#keys + 1] = #keys + 1
      end
      return keys, ("<over %d entries>"):format(KEYS_MAX)
    end
    if type(key) == "string" or type(key) == "number" or type(key) == "boolean" then
      keys[#keys + 1] = key
    end
  end
  table.sort(keys, is_before)
  return keys, #keys < count and "..."
end

return function(root, abridge, is_plain_table)
  local parts, size, is_open = {}, 0, {}
  local function add(text)
    parts[#parts + 1], size = text, size + #text
  end

  local function format_scalar(value)
    if value == core.null then
      return "null"
    end
    if type(value) == "function" or type(value) == "thread" then
      return "<" .. type(value) .. ">"
    end
    if type(value) == "string" then
      return ("%q"):format(abridge(value))
    end
    return abridge(tostring(value))
  end

  local function add_value(value, depth)
    if not is_plain_table(value) then
      return add(format_scalar(value))
    end
    if is_open[value] then
      return add "<cycle>"
    end
    if depth > DEPTH_MAX then
      return add "{...}"
    end
    local keys, rest = list_keys(value)
    local separator, position = "", 1
    is_open[value] = true
    add "{"
    for _, key in ipairs(keys) do
      if size > BYTES_MAX then
        rest = rest or "..."
        break
      end
      add(separator)
      separator = ", "
      if key == position then
        position = position + 1
      else
        local text = format_scalar(key)
        add((text:match '^"([%a_][%w_]*)"$' or "[" .. text .. "]") .. " = ")
      end
      local field = rawget(value, key)
      local is_secret = (type(field) == "string" or type(field) == "table") and is_secret_name(key)
      add_value(is_secret and "<secret>" or field, depth + 1)
    end
    add(rest and separator .. rest .. "}" or "}")
    is_open[value] = nil
  end

  add_value(root, 1)
  return table.concat(parts)
end
