-- Builds bundles for `moonkeeper apps deploy` and for scenario tests. A bundle is { path, files, config }.
-- `files` maps "APP/RELATIVE_PATH" to source text, and `path` is the key of the main script or
-- "bundled:NAME". On failure, all functions raise an error whose value is a string.
local BYTES_MAX = 512 * 1024 -- The mk.apps state machine enforces the same size limit.

local bundle = {}

---@class bundle.FileSystem
---@field read fun(path: string): string?, string? Returns the contents, or nil and a message.
---@field list fun(path: string): string[]? Returns the Lua files below a directory; nil for other paths.

local function raise(format, ...) error(format:format(...), 0) end

local function read(fs, path)
  local text, message = fs.read(path)
  return text or raise("%s", message)
end

-- Returns the relative paths of the modules and state machines that the source refers to in string literals.
local function find_dependencies(text)
  local paths = {}
  for module in text:gmatch "%f[%w_]require[%s(,]*[\"']([%w_][%w_./-]*)[\"']" do
    local stem = module:gsub("%.", "/")
    table.move({ stem .. ".lua", stem .. "/init.lua" }, 1, 2, #paths + 1, paths)
  end
  for path in text:gmatch "[\"']([%w_./-]+%.sm%.lua)[\"']" do paths[#paths + 1] = path:gsub("^%./", "") end
  return paths
end

local function collect_script(fs, script)
  local directory, main = script:match "^(.-)([^/]*)$"
  local files = {}
  local function add(path, text)
    files[path] = text
    for _, dependency in ipairs(find_dependencies(text)) do
      local found = not files[dependency] and fs.read(directory .. dependency)
      if found then add(dependency, found) end
    end
  end
  add(main, read(fs, script))
  return main, files
end

local function collect_directory(fs, directory, paths, name)
  local files = {}
  for _, path in ipairs(paths) do files[path] = read(fs, directory .. "/" .. path) end
  for _, main in ipairs { "init.lua", "main.lua", name .. ".lua" } do
    if files[main] then return main, files end
  end
  raise("%s contains no main script; name it init.lua, main.lua or %s.lua", directory, name)
end

--- Reads an app from one of three sources: a script and its dependencies, a directory, or "bundled:NAME".
---@param fs bundle.FileSystem
function bundle.collect(fs, name, origin, config)
  if origin:find "^bundled:" then return { path = origin, files = {}, config = config } end
  local paths = fs.list(origin)
  local main, found
  if paths then
    main, found = collect_directory(fs, origin, paths, name)
  else
    main, found = collect_script(fs, origin)
  end
  local files = {}
  for path, text in pairs(found) do files[name .. "/" .. path] = text end
  return { path = name .. "/" .. main, files = files, config = config }
end

-- Returns the 32-bit FNV-1a hash, which is displayed to identify an app version.
local function hash(text)
  local value = 0x811c9dc5
  for i = 1, #text do value = (value ~ text:byte(i)) * 0x01000193 & 0xffffffff end
  return ("%08x"):format(value)
end

--- Returns the arguments of the "deploy" command for a bundle that is encoded as MessagePack.
function bundle.deploy_args(name, origin, encoded, trial_ms)
  if #encoded > BYTES_MAX then
    raise("the source and configuration have %d bytes, and the limit is %d", #encoded, BYTES_MAX)
  end
  return { name = name, origin = origin, bundle = encoded, hash = hash(encoded), trial_ms = trial_ms }
end

return bundle
