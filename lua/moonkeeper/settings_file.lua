-- The environment of an app's settings file. Its result depends only on the Lua files in and below its
-- directory, and it has no effects. src/config/settings_file.c limits its time and memory.
local FILE_BYTES_MAX = 1 << 20

-- Metatables are omitted, because the settings are stored without them, and would lose inherited values.
local GLOBALS = "assert error ipairs next pairs pcall select tonumber tostring type xpcall "
  .. "math string table utf8"

---@class settings_file.Evaluation
---@field directory string Directory of the settings file, with its final slash.
---@field environment table
---@field paths string[] Files that have been read or found missing.
---@field running string[] Files that have not returned yet, outermost first.

local function raise(format, ...)
  error(format:format(...), 0)
end

local function read(path)
  local file <close>, open_error = io.open(path, "rb")
  if not file then
    raise("cannot read %s", open_error)
  end
  local text, read_error = file:read(FILE_BYTES_MAX + 1)
  if read_error then
    raise("cannot read %s: %s", path, read_error)
  end
  if text and #text > FILE_BYTES_MAX then
    raise("%s is larger than 1 MiB", path)
  end
  return text or ""
end

---@param evaluation settings_file.Evaluation
local function run(evaluation, path)
  local running = evaluation.running
  for i, other in ipairs(running) do
    if other == path then
      raise(
        "the files load each other in a cycle: %s -> %s",
        table.concat(running, " -> ", i),
        path
      )
    end
  end
  table.insert(evaluation.paths, path)
  local chunk, syntax_error = load(read(path), "@" .. path, "t", evaluation.environment)
  if not chunk then
    error(syntax_error, 0)
  end
  table.insert(running, path)
  local ok, result = pcall(chunk)
  table.remove(running)
  if not ok then
    error(result, 0)
  end
  return result
end

local function run_neighbor(evaluation, name)
  local leaves_directory = name:find "^/" or ("/" .. name):find("/../", 1, true)
  if leaves_directory or not name:find "^[^\0]+%.lua$" then
    raise(
      "cannot load %s: only .lua files in or below the directory of the settings are allowed",
      name
    )
  end
  return run(evaluation, evaluation.directory .. name)
end

local function build_environment(evaluation)
  local environment = {}
  for name in GLOBALS:gmatch "%S+" do
    environment[name] = _G[name]
  end
  environment.math.random = nil
  environment.math.randomseed = nil

  function environment.dofile(name)
    return run_neighbor(evaluation, tostring(name))
  end

  local modules = {}
  function environment.require(name)
    name = tostring(name)
    if name == "moonkeeper" or name:find "^moonkeeper%." then
      error(
        "settings cannot use " .. name .. "; pass a script as an argument, not with --config",
        2
      )
    end
    if modules[name] == nil then
      modules[name] = run_neighbor(evaluation, name:gsub("%.", "/") .. ".lua") or true
    end
    return modules[name]
  end
  return environment
end

--- Returns the settings and whether they are empty, or raises an error. Adds the files to `paths`.
return function(path, paths)
  local evaluation = { directory = path:match "^.*/" or "", paths = paths, running = {} }
  evaluation.environment = build_environment(evaluation)
  local settings = run(evaluation, path)
  if type(settings) ~= "table" then
    raise("the returned value must be a table, not a %s", type(settings))
  end
  return settings, next(settings) == nil
end
