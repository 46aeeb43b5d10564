-- Builds bundles for `moonkeeper apps deploy` and for scenario tests. A bundle is
-- { api, path, files, config }. `files` maps "APP/RELATIVE_PATH" to source text, and `path` is the
-- key of the main script or "bundled:NAME". On failure, all functions raise an error whose value is
-- a string.
local dependencies = require "moonkeeper.deploy.dependencies"
local outdated = require "moonkeeper.deploy.outdated"

local BYTES_MAX = 1536 * 1024 -- The mk.apps state machine enforces the same size limit.
local FNV_OFFSET_BASIS = 0x811c9dc5
local FNV_PRIME = 0x01000193

local bundle = { BYTES_MAX = BYTES_MAX }

---@class bundle.FileSystem
---@field read fun(path: string): string?, string? Returns the contents, or nil and a message.
---@field list fun(path: string): string[]? Returns the Lua files below a directory; nil for other paths.
---@field real_path fun(path: string): string? Returns the absolute path without symbolic links.

local function raise(format, ...)
  error(format:format(...), 0)
end

local function read(fs, path)
  local text, message = fs.read(path)
  if not text then
    raise("%s", message)
  end
  return text
end

-- Returns the file name of the script, and the texts of the script and its dependencies by relative
-- path.
local function collect_script(fs, script)
  local directory, main = script:match "^(.-)([^/]*)$"
  return main, dependencies.collect(fs, directory, main, read(fs, script))
end

--- Returns the name of the app in a directory whose path has no trailing slash.
---@param fs bundle.FileSystem
function bundle.name_directory(fs, directory)
  local name = directory:match "[^/]*$"
  if name == "." or name == ".." then
    name = (fs.real_path(directory) or ""):match "[^/]*$"
  end
  return (name:gsub("[^%w_.-]", "_"))
end

--- Returns the file name of a directory's main script, or nil and a message.
---@param fs bundle.FileSystem
function bundle.find_main(fs, directory, name)
  for _, main in ipairs { "init.lua", "main.lua", name .. ".lua" } do
    if fs.read(directory .. "/" .. main) then
      return main
    end
  end
  local message = "%s contains no main script; name it init.lua, main.lua or %s.lua"
  return nil, message:format(directory, name)
end

-- Returns the file name of the main script, and the texts of the files in `paths` by relative path.
local function collect_directory(fs, directory, paths, name)
  local files = {}
  for _, path in ipairs(paths) do
    -- LuaRocks keeps the tests and examples of each library there.
    if not path:find "^lua_modules/lib/luarocks/" then
      files[path] = read(fs, directory .. "/" .. path)
    end
  end
  local main, message = bundle.find_main(fs, directory, name)
  if not main then
    raise("%s", message)
  end
  return main, files
end

--- Reads an app from one of three sources: a script and its dependencies, a directory, or
--- "bundled:NAME".
---@param fs bundle.FileSystem
function bundle.collect(fs, name, origin, config)
  if origin:find "^bundled:" then
    return { api = outdated.API, path = origin, files = {}, config = config }
  end
  local paths = fs.list(origin)
  local main, found
  if paths then
    main, found = collect_directory(fs, origin, paths, name)
  else
    main, found = collect_script(fs, origin)
  end
  local files = {}
  for path, text in pairs(found) do
    files[name .. "/" .. path] = text
  end
  return { api = outdated.API, path = name .. "/" .. main, files = files, config = config }
end

-- Returns the 32-bit FNV-1a hash, which is displayed to identify an app version.
local function hash(text)
  local value = FNV_OFFSET_BASIS
  for i = 1, #text do
    value = (value ~ text:byte(i)) * FNV_PRIME & 0xffffffff
  end
  return ("%08x"):format(value)
end

--- Returns the arguments of the "deploy" command for a bundle that is encoded as MessagePack.
function bundle.deploy_args(name, origin, encoded, trial_ms)
  if #encoded > BYTES_MAX then
    raise("the source and configuration have %d bytes, and the limit is %d", #encoded, BYTES_MAX)
  end
  return {
    name = name,
    origin = origin,
    bundle = encoded,
    hash = hash(encoded),
    trial_ms = trial_ms,
  }
end

return bundle
