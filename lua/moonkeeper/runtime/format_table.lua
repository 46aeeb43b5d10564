-- Formats a table for the log as one line of bounded length. The order of its fields is
-- deterministic. Called by src/script/sandbox/display.c, which provides abridge() and
-- is_plain_table().
local core = require "moonkeeper.core"

local BYTES_MAX = 2000
local DEPTH_MAX = 5
-- A larger table shows only its sequence, because sorting would delay the app.
local KEYS_MAX = 1000
local NAME_SUFFIX_BYTES = 64 -- Only the end of a longer key is searched for SECRET_NAMES.
-- The value of a field is hidden if its key contains one of these patterns.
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

local function is_secret_field(key, value)
  local can_hold_secret = type(value) == "string" or type(value) == "table"
  if type(key) ~= "string" or not can_hold_secret then
    return false
  end
  local name = key:sub(-NAME_SUFFIX_BYTES):lower()
  for _, pattern in ipairs(SECRET_NAMES) do
    if name:find(pattern) then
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

local function list_sequence_keys(t)
  local keys = {}
  while #keys < KEYS_MAX and rawget(t, #keys + 1) ~= nil do
    keys[#keys + 1] = #keys + 1
  end
  return keys
end

-- Returns the keys to show, in order. If any are omitted, also returns a text that stands for them.
local function list_keys(t)
  local keys = {}
  local count = 0
  for key in next, t do
    count = count + 1
    if count > KEYS_MAX then
      return list_sequence_keys(t), ("<over %d entries>"):format(KEYS_MAX)
    end
    if type(key) == "string" or type(key) == "number" or type(key) == "boolean" then
      keys[#keys + 1] = key
    end
  end
  table.sort(keys, is_before)
  if #keys < count then
    return keys, "..."
  end
  return keys
end

---@class format_table.Writer
---@field parts string[] The output so far.
---@field size integer Its size in bytes.
---@field is_open table<table, true> The tables that enclose the current value.
---@field abridge fun(text: string): string Returns a text as the log may show it.
---@field is_plain_table fun(value: any): boolean True for a table without __tostring.
local Writer = {}
Writer.__index = Writer

function Writer:add(text)
  self.parts[#self.parts + 1] = text
  self.size = self.size + #text
end

function Writer:format_scalar(value)
  if value == core.null then
    return "null"
  end
  if type(value) == "function" or type(value) == "thread" then
    return "<" .. type(value) .. ">"
  end
  if type(value) == "string" then
    return ("%q"):format(self.abridge(value))
  end
  return self.abridge(tostring(value))
end

function Writer:format_key(key)
  local text = self:format_scalar(key)
  local identifier = text:match '^"([%a_][%w_]*)"$'
  return identifier or "[" .. text .. "]"
end

function Writer:add_fields(t, depth)
  local keys, omitted = list_keys(t)
  local separator = ""
  local position = 1 -- The elements of a sequence are shown without their keys.
  for _, key in ipairs(keys) do
    if self.size > BYTES_MAX then
      omitted = omitted or "..."
      break
    end
    self:add(separator)
    separator = ", "
    if key == position then
      position = position + 1
    else
      self:add(self:format_key(key) .. " = ")
    end
    local value = rawget(t, key)
    if is_secret_field(key, value) then
      value = "<secret>"
    end
    self:add_value(value, depth + 1)
  end
  if omitted then
    self:add(separator .. omitted)
  end
end

function Writer:add_value(value, depth)
  if not self.is_plain_table(value) then
    self:add(self:format_scalar(value))
  elseif self.is_open[value] then
    self:add "<cycle>"
  elseif depth > DEPTH_MAX then
    self:add "{...}"
  else
    self.is_open[value] = true
    self:add "{"
    self:add_fields(core.resolve_stand_in(value), depth)
    self:add "}"
    self.is_open[value] = nil
  end
end

return function(root, abridge, is_plain_table)
  local writer = setmetatable(
    { parts = {}, size = 0, is_open = {}, abridge = abridge, is_plain_table = is_plain_table },
    Writer
  )
  writer:add_value(root, 1)
  return table.concat(writer.parts)
end
