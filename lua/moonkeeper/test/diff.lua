-- Deep comparison of values, with readable descriptions of the differences.
local core = require "moonkeeper.core"

local diff = {}

local SHOWN_MAX = 200 -- characters per value
local DIFFERENCES_MAX = 8
local DEPTH_MAX = 3 -- nested tables that are shown

local function is_nan(value)
  return value ~= value
end

-- Unlike ==, treats NaN as equal to itself.
local function is_same(a, b)
  if a == b then
    return true
  end
  return is_nan(a) and is_nan(b)
end

local function has_tostring(value)
  local metatable = getmetatable(value)
  return metatable and metatable.__tostring
end

-- Returns the text that selects a field, such as ".name" or "[1]".
local function key_text(key)
  if type(key) == "string" and key:match "^[%a_][%w_]*$" then
    return "." .. key
  end
  return "[" .. diff.show(key) .. "]"
end

-- Returns the keys, grouped by type. Only numbers and strings have an order within their group.
local function sorted_keys(t)
  local keys = {}
  for key in pairs(t) do
    keys[#keys + 1] = key
  end
  table.sort(keys, function(a, b)
    local is_ordered = type(a) == "number" or type(a) == "string"
    if is_ordered and type(a) == type(b) then
      return a < b
    end
    return type(a) < type(b)
  end)
  return keys
end

local function show_table(t, depth)
  if depth > DEPTH_MAX then
    return "{...}"
  end
  local parts = {}
  local size = 0
  for _, key in ipairs(sorted_keys(t)) do
    local part = diff.show(t[key], depth + 1)
    local is_list_item = math.type(key) == "integer" and key == #parts + 1
    if not is_list_item then
      part = key_text(key):gsub("^%.", "") .. " = " .. part
    end
    parts[#parts + 1] = part
    size = size + #part
    if size > SHOWN_MAX then
      parts[#parts + 1] = "..."
      break
    end
  end
  if #parts == 0 then
    return "{}"
  end
  return "{ " .. table.concat(parts, ", ") .. " }"
end

-- Formats a value in Lua syntax, and abbreviates a long one. Only show_table passes `depth`.
function diff.show(value, depth)
  if type(value) == "string" then
    -- %q keeps a line break after its backslash.
    local text = ("%q"):format(value):gsub("\\\n", "\\n")
    if #text <= SHOWN_MAX then
      return text
    end
    return text:sub(1, SHOWN_MAX) .. '"... (' .. #value .. " bytes)"
  elseif value == core.null then
    return "mk.null"
  elseif type(value) == "table" and not has_tostring(value) then
    return show_table(value, depth or 1)
  end
  return tostring(value)
end

-- `found` lists the first differences, and has the number of all differences in its field `count`.
local function add(found, path, actual, expected)
  found.count = found.count + 1
  if found.count <= DIFFERENCES_MAX then
    found[#found + 1] = ("%s: got %s, expected %s"):format(path, actual, expected)
  end
end

-- Adds the differences between two values to `found`. `seen` has the pairs of tables that have been
-- visited, so that a cycle ends the recursion.
local function walk(found, path, actual, expected, seen)
  if is_same(actual, expected) then
    return
  end
  if type(actual) ~= "table" or type(expected) ~= "table" then
    add(found, path, diff.show(actual), diff.show(expected))
    return
  end
  if seen[actual] == expected then
    return
  end
  seen[actual] = expected
  for _, key in ipairs(sorted_keys(expected)) do
    local child_path = path .. key_text(key)
    if actual[key] == nil then
      add(found, child_path, "nothing", diff.show(expected[key]))
    else
      walk(found, child_path, actual[key], expected[key], seen)
    end
  end
  for _, key in ipairs(sorted_keys(actual)) do
    if expected[key] == nil then
      add(found, path .. key_text(key), diff.show(actual[key]), "nothing")
    end
  end
end

-- Describes the first differing line of two multiline strings, which must not be equal.
local function compare_lines(actual, expected)
  local next_actual = (actual .. "\n"):gmatch "(.-)\n"
  local next_expected = (expected .. "\n"):gmatch "(.-)\n"
  local number = 0
  local actual_line, expected_line
  repeat
    number = number + 1
    actual_line = next_actual()
    expected_line = next_expected()
  until actual_line ~= expected_line
  return ("line %d differs\n  got:      %s\n  expected: %s"):format(
    number,
    actual_line and diff.show(actual_line) or "(nothing)",
    expected_line and diff.show(expected_line) or "(nothing)"
  )
end

-- Returns a description of the differences, or nil if the values are equal.
function diff.compare(actual, expected)
  if type(actual) == "table" and type(expected) == "table" then
    local found = { count = 0 }
    walk(found, "", actual, expected, {})
    if found.count == 0 then
      return nil
    end
    if found.count > #found then
      found[#found + 1] = ("and %d more"):format(found.count - #found)
    end
    return "the tables differ\n  " .. table.concat(found, "\n  ")
  elseif is_same(actual, expected) then
    return nil
  elseif type(actual) == "string" and type(expected) == "string" then
    if actual:find "\n" or expected:find "\n" then
      return compare_lines(actual, expected)
    end
  end
  return ("got %s, expected %s"):format(diff.show(actual), diff.show(expected))
end

return diff
