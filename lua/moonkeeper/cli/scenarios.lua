-- Finds the files that `moonkeeper test` runs, without running any of them.
--
-- A file below a directory is a scenario if it is named *_test.lua, or if it requires
-- moonkeeper.test, directly or through other modules. A file that calls it() or describe() is a
-- scenario too, because it may reach moonkeeper.test through a module that cannot be found without
-- running it.
--
-- However, a file that a scenario requires is only a helper, unless it is named *_test.lua.
local cli = require "moonkeeper.cli"
local dependencies = require "moonkeeper.deploy.dependencies"
local fs = require("moonkeeper.cli.apps.check").fs

local FOR_TESTS <const> = true

local scenarios = {}

local sources = {} -- { text, modules } by real path, because many scenarios share their helpers

-- Returns { text, modules } for a file, where `modules` are the names that it requires. All paths
-- of one file yield the same table, so the result identifies the file.
local function read_source(path)
  local real_path = cli.real_path(path) or path
  if not sources[real_path] then
    local text, message = fs.read(path)
    if not text then
      cli.fail("io", message)
    end
    sources[real_path] = { text = text, modules = dependencies.list_required(text) }
  end
  return sources[real_path]
end

-- Returns the package.path of a scenario as a list, like write_lua_path() in src/scenario/driver.c.
local function list_templates(path)
  local templates = {}
  local directory = path:match "^.*/"
  for _, prefix in ipairs { directory, directory .. "../" } do
    for _, template in ipairs(dependencies.new_templates()) do
      table.insert(templates, prefix .. template)
    end
  end
  return templates
end

local function find_module(templates, module)
  for _, path in ipairs(dependencies.list_candidates(templates, module)) do
    if cli.real_path(path) then
      return read_source(path)
    end
  end
  return nil
end

-- Returns whether a file requires moonkeeper.test, directly or not, and the sources of all its
-- modules.
local function follow_requires(path)
  local templates = list_templates(path)
  local queue = { read_source(path) }
  local is_queued = { [queue[1]] = true }
  local requires_test = false
  for _, source in ipairs(queue) do -- The loop also visits the sources that it appends.
    dependencies.add_templates(templates, source.text)
    for _, module in ipairs(source.modules) do
      if module == "moonkeeper.test" then
        requires_test = true
      end
      local found = find_module(templates, module)
      if found and not is_queued[found] then
        is_queued[found] = true
        table.insert(queue, found)
      end
    end
  end
  return requires_test, { table.unpack(queue, 2) }
end

local function defines_tests(text)
  local lines = "\n" .. text
  return lines:find "\n[ \t]*[%w_]+%.it%(" or lines:find "\n[ \t]*[%w_]+%.describe%("
end

local function has_test_name(path)
  return path:find "_test%.lua$" ~= nil
end

-- Returns the paths that are scenarios. A helper can precede the scenario that requires it, so the
-- helpers are known only after the first loop, and a second one removes them.
local function select_scenarios(paths)
  local candidates = {}
  local is_helper = {} -- by source
  for _, path in ipairs(paths) do
    local requires_test, modules = follow_requires(path)
    local uses_tests = requires_test or defines_tests(read_source(path).text)
    -- A known helper does not mark its own modules as helpers. Otherwise, two files that require
    -- each other would both be helpers, and neither would run.
    if has_test_name(path) or (uses_tests and not is_helper[read_source(path)]) then
      table.insert(candidates, path)
      for _, source in ipairs(modules) do
        is_helper[source] = true
      end
    end
  end
  local selected = {}
  for _, path in ipairs(candidates) do
    if has_test_name(path) or not is_helper[read_source(path)] then
      table.insert(selected, path)
    end
  end
  return selected
end

--- Returns the scenarios below a directory in the order of their paths, and exits if there are
--- none. Any other argument is taken for a scenario.
function scenarios.list(argument)
  local paths = cli.list_lua_files(argument, FOR_TESTS)
  if not paths then
    return { argument }
  end
  local directory = argument:gsub("/+$", "")
  for i, path in ipairs(paths) do
    paths[i] = directory .. "/" .. path
  end
  table.sort(paths)
  local selected = select_scenarios(paths)
  if #selected == 0 then
    cli.fail("not_found", ("no tests found in %s; name a scenario *_test.lua"):format(argument))
  end
  return selected
end

return scenarios
