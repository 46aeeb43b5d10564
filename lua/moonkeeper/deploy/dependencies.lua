-- Finds the files that an app's source refers to in string literals. Paths are relative to the main
-- script.
--
-- The source is not run, so a module whose name is computed is not found. A template is an element
-- of package.path, such as "?/init.lua".
local compat = require "moonkeeper.runtime.compat"
local names = require "moonkeeper.util.names"
local user_text = require "moonkeeper.util.user_text"
local read_token = require "moonkeeper.runtime.lint.lexer"

local ROCKS = "lua_modules/share/lua/5.4/" -- as in src/script/core/sources.h
local STANDARD_MODULES =
  { "_G", "coroutine", "debug", "io", "math", "os", "package", "string", "table", "utf8" }

-- Matches require "NAME", require("NAME") and pcall(require, "NAME"), even in comments and strings.
local REQUIRE = "%f[%w_]require[%s(,]*[\"']([%w_][%w_./-]*)[\"']"

local dependencies = {}

--- Returns the default templates of package.path.
function dependencies.new_templates()
  return { "?.lua", "?/init.lua", ROCKS .. "?.lua", ROCKS .. "?/init.lua" }
end

--- Adds the relative templates that a source appears to add to package.path.
function dependencies.add_templates(templates, text)
  if not text:find("package.path", 1, true) then
    return
  end
  -- Matches a template such as "lib/?.lua" at the start of a string or after a semicolon.
  for template in text:gmatch "[\"';]([%w_.][%w_./-]*%?[%w_/]*%.lua)" do
    table.insert(templates, (template:gsub("^%./", "")))
  end
end

--- Returns the paths at which a module is looked for.
function dependencies.list_candidates(templates, module)
  local paths = {}
  local stem = module:gsub("%.", "/")
  for i, template in ipairs(templates) do
    paths[i] = template:gsub("%?", { ["?"] = stem }) -- In a table, "%" has no special meaning.
  end
  return paths
end

---@class dependencies.Collection
---@field fs bundle.FileSystem
---@field directory string The prefix of all paths in `fs`.
---@field files table<string, string> The texts that have been found so far, by path.
---@field templates string[]
---@field libraries table<string, true> The directories of the libraries that have been added as a whole.

local add_source

-- Adds a file and its dependencies, unless it does not exist or has already been added.
local function add_file(collection, path)
  if collection.files[path] then
    return
  end
  local text = collection.fs.read(collection.directory .. path)
  if text then
    add_source(collection, path, text)
  end
end

-- Adds a text, and then the modules and the state machines (*.sm.lua) that it names.
function add_source(collection, path, text)
  collection.files[path] = text
  dependencies.add_templates(collection.templates, text)
  for module in text:gmatch(REQUIRE) do
    for _, candidate in ipairs(dependencies.list_candidates(collection.templates, module)) do
      add_file(collection, candidate)
    end
  end
  for machine in text:gmatch "[\"']([%w_./-]+%.sm%.lua)[\"']" do
    add_file(collection, (machine:gsub("^%./", "")))
  end
  -- Libraries often compute the names of their own modules, so all of their files are added.
  local library = path:match("^" .. ROCKS .. "[^/.]+")
  if library and not collection.libraries[library] then
    collection.libraries[library] = true
    for _, file in ipairs(collection.fs.list(collection.directory .. library) or {}) do
      add_file(collection, library .. "/" .. file)
    end
  end
end

--- Returns a map from path to text with the main script and the files that it may need.
---@param fs bundle.FileSystem
---@param directory string The prefix of all paths in `fs`.
function dependencies.collect(fs, directory, main, main_text)
  ---@type dependencies.Collection
  local collection = {
    fs = fs,
    directory = directory,
    files = {},
    templates = dependencies.new_templates(),
    libraries = {},
  }
  add_source(collection, main, main_text)
  return collection.files
end

-- Returns { module, at } for each call of require with a literal name, and the set of the strings
-- within calls of pcall and xpcall. `at` is a position in the text, which must compile.
local function find_requires(text)
  local calls = {}
  local probed = {}
  local depth = 0 -- The number of open parentheses.
  local protected_depth -- The depth of the arguments of the outermost open pcall or xpcall.
  local callee -- The name that precedes the token, with at most opening parentheses in between.
  local follows_parenthesis = false
  -- A token has a kind, a start, the position after its end and, for a name or a string, a value.
  local kind, at, past, value = read_token(text, 1)
  while kind ~= "eof" do
    local is_literal = kind == "string" and value
    if kind == "(" then
      depth = depth + 1
      if callee == "pcall" or callee == "xpcall" then
        protected_depth = protected_depth or depth
      end
    elseif kind == ")" then
      if depth == protected_depth then
        protected_depth = nil
      end
      depth = depth - 1
    elseif is_literal and protected_depth then
      probed[value] = true
    elseif is_literal and callee == "require" then
      -- In require("plugins." .. name), the literal is only the beginning of the name.
      local is_computed = follows_parenthesis and read_token(text, past) ~= ")"
      if not is_computed then
        table.insert(calls, { module = value, at = at })
      end
    end
    follows_parenthesis = kind == "("
    if kind == "name" then
      callee = value
    elseif kind ~= "(" then
      callee = nil
    end
    kind, at, past, value = read_token(text, past)
  end
  return calls, probed
end

--- Returns the literal names of the modules that a source requires outside of pcall. If the source
--- does not compile, comments and strings count too.
function dependencies.list_required(text)
  local modules = {}
  text = user_text.to_code(text)
  if load(text, "", "t") then
    for i, call in ipairs((find_requires(text))) do
      modules[i] = call.module
    end
  else
    for module in text:gmatch(REQUIRE) do
      table.insert(modules, module)
    end
  end
  return modules
end

-- Returns true if the node provides the module, possibly as its substitute for a well-known
-- library. `source` is the text of the app's own module of that name, if it has one.
local function is_built_in(module, source)
  return module:match "^[^.]*" == "moonkeeper"
    or names.is_one_of(module, STANDARD_MODULES)
    or compat.find(module, source) ~= nil
end

-- Returns the key in `files` from which the module would be loaded, or nil.
local function find_module(files, prefix, templates, module)
  for _, path in ipairs(dependencies.list_candidates(templates, module)) do
    if files[prefix .. path] then
      return prefix .. path
    end
  end
  return nil
end

local function find_line(text, position)
  local _, newlines = text:sub(1, position):gsub("\n", "")
  return newlines + 1
end

--- Returns { module, path, line } for each module that the app's own files require, directly or
--- through libraries, but that is absent. Ignores a module for which the same file probes with
--- pcall.
---@param prefix string The prefix of all keys in `files`.
function dependencies.list_missing(files, prefix)
  local templates = dependencies.new_templates()
  local queue = {} -- The files to examine. A library's file is appended once something requires it.
  for _, path in ipairs(names.sorted_keys(files)) do
    dependencies.add_templates(templates, files[path])
    local is_library = path:find("^lua_modules/", #prefix + 1)
    -- No node loads it, so its modules need not be present.
    local is_scenario = path:find "_test%.lua$"
    if not is_library and not is_scenario then
      table.insert(queue, path)
    end
  end
  local missing = {}
  local is_seen = {}
  for _, path in ipairs(queue) do
    local text = user_text.to_code(files[path])
    if not load(text, path, "t") then
      text = "" -- find_requires() needs a source that compiles.
    end
    local calls, probed = find_requires(text)
    for _, call in ipairs(calls) do
      local module = call.module
      local found = find_module(files, prefix, templates, module)
      if not is_seen[module] and not probed[module] and not is_built_in(module, files[found]) then
        is_seen[module] = true
        if found then
          table.insert(queue, found)
        else
          table.insert(missing, { module = module, path = path, line = find_line(text, call.at) })
        end
      end
    end
  end
  return missing
end

return dependencies
