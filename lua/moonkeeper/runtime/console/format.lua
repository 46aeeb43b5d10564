-- Formats values for the console, in Lua syntax. Whatever exceeds a limit is replaced with "...".
local core = require "moonkeeper.core"

local DEPTH_MAX = 6
local ENTRIES_MAX = 200
local STRING_BYTES_MAX = 8 << 10
local BYTES_MAX = 32 << 10
local LINE_BYTES = 72 -- A longer table gets one line for each entry.
local SUMMARY_BYTES = 40
local NAME_BYTES_MAX = 63
local INDENT = "  "
local PUNCTUATION_BYTES = 8 -- an estimate for each value

---@class format.State The progress of one call of format.value.
---@field inspector table
---@field room_bytes integer What remains of BYTES_MAX.
---@field is_open table<table, true> The tables that enclose the current value.
---@field is_complete boolean False once anything has been omitted.

local format = {}

local function quote(text, limit)
  local quoted = ("%q"):format(text:sub(1, limit)):gsub("\\\n", "\\n")
  if #text <= limit then
    return quoted
  end
  return ("%s... (%d bytes)"):format(quoted, #text)
end

--- Returns a few words that describe a value.
function format.summary(value)
  local kind = type(value)
  if kind == "string" then
    return quote(value, SUMMARY_BYTES)
  end
  if kind == "number" or kind == "boolean" then
    return tostring(value)
  end
  return kind
end

--- Returns true if a key can be shown as `name` instead of `["name"]`.
function format.is_name(key)
  return type(key) == "string" and #key <= NAME_BYTES_MAX and key:find "^[%a_][%w_]*$" ~= nil
end

local function precedes(a, b)
  if type(a) ~= type(b) then
    return type(a) < type(b)
  end
  local is_ordered = type(a) == "string" or type(a) == "number"
  return is_ordered and a < b
end

local format_value

-- Returns the text of each entry of a table, in key order. One key more than ENTRIES_MAX is
-- collected, and "..." takes its place.
local function format_entries(state, value, depth)
  local keys = {}
  local entries = {}
  for key in state.inspector.next, value do
    keys[#keys + 1] = key
    if #keys > ENTRIES_MAX then
      break
    end
  end
  table.sort(keys, precedes)
  local is_list_item = true
  for i, key in ipairs(keys) do
    if i > ENTRIES_MAX or state.room_bytes < 0 then
      entries[i] = "..."
      state.is_complete = false
      break
    end
    local prefix = ""
    -- The elements of a sequence are shown without their keys.
    is_list_item = is_list_item and key == i
    if format.is_name(key) then
      prefix = key .. " = "
      state.room_bytes = state.room_bytes - #key
    elseif not is_list_item then
      -- At DEPTH_MAX, a key that is a table is abbreviated.
      prefix = ("[%s] = "):format(format_value(state, key, DEPTH_MAX))
    end
    entries[i] = prefix .. format_value(state, rawget(value, key), depth + 1)
  end
  return entries
end

local function format_table(state, value, depth)
  if depth == DEPTH_MAX or state.is_open[value] then
    state.is_complete = false
    return state.is_open[value] and "<cycle>" or "{...}"
  end
  state.is_open[value] = true
  local entries = format_entries(state, value, depth)
  state.is_open[value] = nil
  if #entries == 0 then
    return "{}"
  end
  local line = table.concat(entries, ", ")
  local indent = INDENT:rep(depth)
  if #line <= LINE_BYTES then
    return "{ " .. line .. " }"
  end
  return ("{\n  %s%s,\n%s}"):format(indent, table.concat(entries, ",\n  " .. indent), indent)
end

function format_value(state, value, depth)
  local metatable = state.inspector.getmetatable(value)
  local text
  state.room_bytes = state.room_bytes - #INDENT * depth - PUNCTUATION_BYTES
  if type(value) == "string" then
    text = quote(value, STRING_BYTES_MAX)
    if #value > STRING_BYTES_MAX then
      state.is_complete = false
    end
  elseif type(value) == "function" then
    local info = state.inspector.getinfo(value, "S")
    if info.what == "C" then
      text = "<function>"
    else
      text = ("<function %s:%d>"):format(info.short_src, info.linedefined)
    end
  elseif type(value) == "table" and not (metatable and rawget(metatable, "__tostring")) then
    return format_table(state, value, depth)
  else
    text = tostring(value)
    if type(value) == "table" then
      state.is_complete = false -- Its __tostring need not show all of it.
    end
  end
  state.room_bytes = state.room_bytes - #text
  return text
end

---@param inspector table Lua's unrestricted debug library.
---@return string text
---@return boolean is_data True if the text shows all of the value, and the value can be serialized.
function format.value(value, inspector)
  local state = { inspector = inspector, room_bytes = BYTES_MAX, is_open = {}, is_complete = true }
  local text = format_value(state, value, 0)
  if not state.is_complete then
    return text, false
  end
  local can_serialize = pcall(core.msgpack.encode, value)
  return text, can_serialize
end

--- Returns rows of strings as aligned columns. The cells are padded in place.
function format.columns(rows)
  local widths = {}
  local lines = {}
  for _, row in ipairs(rows) do
    for i, cell in ipairs(row) do
      widths[i] = math.max(widths[i] or 0, #cell)
    end
  end
  for number, row in ipairs(rows) do
    for i = 1, #row - 1 do
      row[i] = row[i] .. (" "):rep(widths[i] - #row[i])
    end
    lines[number] = table.concat(row, "  ")
  end
  return table.concat(lines, "\n")
end

return format
