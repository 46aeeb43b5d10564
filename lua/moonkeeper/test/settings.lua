-- The settings of apps in a scenario. A test never reads the secrets of the host on which it runs.
--
-- The test supplies the value of a reference (deploy/references.lua) as its `default`.
local core = require "moonkeeper.core"
local expect = require "moonkeeper.test.expect"
local names = require "moonkeeper.util.names"
local references = require "moonkeeper.deploy.references"

local settings = {}

-- Returns the result of fn(...), and turns its error into a usage error.
local function call_or_fail(fn, ...)
  local ok, result = pcall(fn, ...)
  if not ok then
    expect.usage_error(tostring(result))
  end
  return result
end

--- Implements t.settings: reads a settings file. `values` has the value of each reference, by the
--- name of the file or environment variable that it refers to.
function settings.load(path, values)
  values = values or {}
  if type(path) ~= "string" or type(values) ~= "table" then
    expect.usage_error "settings(path, values): path must be a string, and values a table"
  end
  local config, err = core.request("read_settings", path)
  if not config then
    expect.usage_error(err.message)
  end
  local is_referenced = {}
  for _, reference in ipairs(call_or_fail(references.list, config)) do
    local source = reference.from_file or reference.from_env
    is_referenced[source] = true
    if values[source] ~= nil then
      reference.default = values[source]
    end
  end
  for _, source in ipairs(names.sorted_keys(values)) do
    if not is_referenced[source] then
      expect.usage_error(("settings: %s has no reference to %s"):format(path, source))
    end
  end
  return config
end

--- Returns the table for an option `config`, which can also be the name of a file.
function settings.from_option(config)
  if type(config) == "string" then
    return settings.load(config)
  end
  return config
end

--- Returns the settings for a local app, whose node does not resolve references. Invalid ones are
--- left for the driver to reject.
function settings.substitute(config)
  local is_data = type(config) == "table" and pcall(core.msgpack.encode, config)
  if not is_data then
    return config
  end
  return call_or_fail(references.substitute, config, { checks_defaults = true })
end

return settings
