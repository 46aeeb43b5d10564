-- Finds the scripts and directories that a test names, and prepares the options of local apps,
-- which a node loads from its own configuration.
local core = require "moonkeeper.core"
local bundle = require "moonkeeper.deploy.bundle"
local expect = require "moonkeeper.test.expect"
local app_settings = require "moonkeeper.test.settings"

local sources = {}

-- The bundle.FileSystem of a test, which reads the sources through the driver.
local fs = {}
sources.fs = fs

function fs.read(path)
  local text, err = core.request("read_source", path)
  return text, err and err.message
end

function fs.list(path)
  local paths, err = core.request("list_lua_files", path)
  if err and err.code ~= "not_found" then
    error(err.message, 0)
  end
  return paths
end

function fs.real_path(path)
  return (core.request("real_path", path))
end

-- ---- sources ------------------------------------------------------------------------------------

local function copy(fields)
  local result = {}
  for name, value in pairs(fields) do
    result[name] = value
  end
  return result
end

-- Returns the path at which the driver finds a source, which may be next to the test file.
function sources.locate(path)
  local located, err = core.request("locate_source", path)
  if not located then
    expect.usage_error(err.message)
  end
  return located
end

-- Returns the name that a node gives to an unnamed app, such as "pay" for "apps/pay.lua".
function sources.derive_app_name(script)
  local file = script:match "[^/:]*$"
  local stem = file:gsub("(.)%.[^.]*$", "%1")
  return (stem:gsub("[^%w_.-]", "_"))
end

local function is_directory(path)
  return path ~= "" and fs.real_path(path .. "/") ~= nil
end

---@class test.Source
---@field path string The script or directory, as the driver finds it.
---@field name string The name of the app.
---@field script string? The main script, if there is one.
---@field problem string? Otherwise, the message for that.

---@return test.Source
local function inspect_directory(path, name)
  local directory = path:gsub("/+$", "")
  name = name or bundle.name_directory(fs, directory)
  local main, problem = bundle.find_main(fs, directory, name)
  return { path = path, name = name, script = main and directory .. "/" .. main, problem = problem }
end

-- Finds a script or a directory. Without `name`, the app has the same name as under
-- `moonkeeper dev`.
---@return test.Source
function sources.locate_app(origin, name)
  local path = sources.locate(origin)
  if not is_directory(path) then
    return { path = path, name = name or sources.derive_app_name(path), script = path }
  end
  local source = inspect_directory(path, name)
  -- "." exists in both places. It means the test's directory if the working directory has no app.
  local nearby = (core.config().path:match "^.*/" or "") .. origin
  if not source.script and not origin:find "^/" and is_directory(nearby) then
    return inspect_directory(nearby, name)
  end
  return source
end

-- ---- options of local apps ----------------------------------------------------------------------

-- Adds a copy of each relative template, based on a directory. With "tests/", the path "lib/?.lua"
-- becomes "lib/?.lua;tests/lib/?.lua".
local function extend_lua_path(lua_path, directory)
  local extended = lua_path:gsub("[^;]+", function(template)
    if not template:find "^/" then
      return template .. ";" .. directory .. template
    end
  end)
  return extended
end

-- Returns an item of the option `scripts` as a table that names the main script. An invalid item is
-- left for the driver to reject.
local function locate_script(script)
  if type(script) == "string" then
    script = { script = script }
  end
  if type(script) ~= "table" or type(script.script) ~= "string" then
    return script
  end
  local source = sources.locate_app(script.script, script.name and tostring(script.name))
  if not source.script then
    expect.usage_error(source.problem)
  end
  local located = copy(script)
  if source.script ~= source.path then
    -- The driver would name the app after its main script.
    located.name = script.name or source.name
  end
  located.script = source.script
  -- If the script was found next to the test file, its modules are also looked for there.
  if source.path ~= script.script and type(script.lua_path) == "string" then
    -- "tests/" if "a.lua" is "tests/a.lua"
    local directory = source.path:sub(1, -#script.script - 1)
    located.lua_path = extend_lua_path(script.lua_path, directory)
  end
  return located
end

-- Returns a copy of the options with the result of convert(config) for each `config`.
local function convert_configs(opts, convert)
  if type(opts) ~= "table" then
    return opts
  end
  opts = copy(opts)
  opts.config = convert(opts.config)
  if type(opts.scripts) == "table" and #opts.scripts > 0 then
    opts.scripts = copy(opts.scripts)
    for i, script in ipairs(opts.scripts) do
      opts.scripts[i] = convert_configs(script, convert)
    end
  end
  return opts
end

--- Returns a copy of the options for the driver, in which references to secrets are replaced by
--- their defaults (settings.lua).
function sources.substitute_references(opts)
  return convert_configs(opts, app_settings.substitute)
end

--- Returns a copy of the options in which settings files are loaded, and `scripts` are also looked
--- for next to the test file. Invalid options are left for the driver to reject.
function sources.locate_scripts(opts)
  opts = convert_configs(opts, app_settings.from_option)
  if type(opts) ~= "table" or type(opts.scripts) ~= "table" or #opts.scripts == 0 then
    return opts
  end
  for i, script in ipairs(opts.scripts) do
    opts.scripts[i] = locate_script(script)
  end
  return opts
end

return sources
