-- A static check that runs before an app's main chunk. The check finds unknown `mk` fields, which would
-- otherwise fail only at run time. The arguments are the main chunk and a map from file paths to source text.
local main, files = ...
local core = require "moonkeeper.core"

-- Returns the position after the comment or string that starts at `at`, or nil if none does.
local function skip_literal(text, at)
  local level = text:match("^%-%-%[(=*)%[", at) or text:match("^%[(=*)%[", at)
  if level then
    local _, last = text:find("]" .. level .. "]", at, true)
    return (last or #text) + 1
  elseif text:find("^%-%-", at) then
    return text:find("\n", at, true) or #text + 1
  end
  local quote = text:match("^[\"']", at)
  if not quote then return nil end
  at = at + 1
  while at <= #text and text:sub(at, at) ~= quote do at = at + (text:sub(at, at) == "\\" and 2 or 1) end
  return at + 1
end

-- Replaces comments and strings with spaces, preserving line numbers.
local function strip_literals(text)
  local out, at = {}, 1
  while true do
    local from = text:find("[%-%[\"']", at)
    if not from then break end
    core.reset_budget()
    local past = skip_literal(text, from)
    out[#out + 1] = text:sub(at, from - 1)
    out[#out + 1] = past and text:sub(from, past - 1):gsub("[^\n]", " ") or text:sub(from, from)
    at = past or from + 1
  end
  out[#out + 1] = text:sub(at)
  return table.concat(out)
end

-- Returns the error raised by accessing mk[first][second], or nil.
local function access_error(first, second)
  local mk = require "moonkeeper"
  local ok, err = pcall(function()
    local part = mk[first]
    if second and type(part) == "table" and first ~= "saved" then return part[second] end
  end)
  return not ok and tostring(err):gsub("^[^ ]*:%d+: ", "") or nil
end

-- Returns "LINE: message" for the first unknown field, or nil.
local function find_unknown_field(text)
  local name = text:match("local%s+([%a_][%w_]*)%s*=%s*require%s*%(?%s*[\"']moonkeeper[\"']")
  if not name then return nil end
  local code = strip_literals(text)
  local access = "%f[%w_]()" .. name .. "%s*%.%s*([%a_][%w_]*)%s*(%.?)%s*([%a_]?[%w_]*)"
  for at, first, dot, second in code:gmatch(access) do
    core.reset_budget()
    local err = access_error(first, dot == "." and second ~= "" and second or nil)
    local before = err and code:sub(1, at - 1)
    if err and not before:find("[.:]%s*$") then
      return select(2, before:gsub("\n", "")) + 1 .. ": " .. err
    end
  end
end

local function check_file(path, text)
  core.reset_budget()
  local unknown = find_unknown_field(text)
  if unknown then error(path .. ":" .. unknown, 0) end
end

for path, text in pairs(files) do check_file(path, text) end
core.reset_budget()
return main()
