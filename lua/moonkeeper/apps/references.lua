-- References in the configuration of a deployed app. Each node replaces { from_file = PATH } and
-- { from_env = NAME } with a local value, so the value is never written to the Raft log.
local names = require "moonkeeper.names"

local FIELDS = {
  from_file = "string", from_env = "string", default = true, type = { "string", "number", "boolean" },
}
local BOOLEANS = { ["true"] = true, ["false"] = false }
local CONVERTERS = { string = tostring, number = tonumber, boolean = function(s) return BOOLEANS[s] end }

local references = {}

local sources = {} -- the source of each string that this node has resolved

local function raise(path, format, ...) error(("%s: " .. format):format(path, ...), 0) end

local function check_reference(reference, path)
  local err = names.option_error(reference, FIELDS)
  if err then raise(path, "%s", err) end
  if reference.from_file and reference.from_env then raise(path, "use either from_file or from_env") end
  if reference.from_file and not reference.from_file:find "^/" then
    raise(path, "from_file must be an absolute path")
  end
end

-- Replaces each reference below `parent`, in place, with the result of visit(reference, path).
local function replace(parent, parent_path, visit)
  for key, value in pairs(parent) do
    local path = ("%s.%s"):format(parent_path, key)
    if type(value) == "table" and (value.from_file ~= nil or value.from_env ~= nil) then
      check_reference(value, path)
      parent[key] = visit(value, path)
    elseif type(value) == "table" then
      replace(value, path, visit)
    end
  end
  return parent
end

-- Returns the referenced text, or nil if the file or environment variable does not exist.
local function read_text(reference, path, read_file)
  if reference.from_env then return os.getenv(reference.from_env) end
  local text, err = read_file(reference.from_file)
  if not text and err.code ~= "not_found" then raise(path, "cannot read %s", err.message) end
  return text and text:gsub("\r?\n$", "")
end

--- Returns the number of references in a configuration. Raises an error if a reference is malformed.
function references.count(config)
  local count = 0
  replace(config, "config", function(reference)
    count = count + 1
    return reference
  end)
  return count
end

--- Resolves all references in place. On failure, raises an error whose message never includes a resolved
--- value.
---@param read_file fun(path: string): string?, table? Behaves like mk.fs.read.
---@return table config
---@return string? secrets The settings that were read, such as "<config.token>", or nil if there are none.
function references.resolve(config, read_file)
  local paths = {}
  replace(config, "config", function(reference, path)
    local source = reference.from_env and "environment variable " .. reference.from_env
      or "file " .. reference.from_file
    local text = read_text(reference, path, read_file)
    if not text and reference.default == nil then raise(path, "the %s does not exist", source) end
    if not text then return reference.default end
    local value = CONVERTERS[reference.type or "string"](text)
    if value == nil then raise(path, "the %s does not contain a %s", source, reference.type) end
    if type(value) == "string" then sources[value] = source end
    paths[#paths + 1] = "<" .. path .. ">"
    return value
  end)
  table.sort(paths)
  return config, paths[1] and table.concat(paths, ", ")
end

--- Returns a placeholder such as "<file /etc/token>" if a setting came from a reference, or else the setting.
function references.conceal(value)
  if sources[value] then return "<" .. sources[value] .. ">" end
  return value
end

return references
