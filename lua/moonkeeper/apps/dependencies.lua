-- Finds the files that an app's source refers to in string literals. Paths are relative to the main script.
local compat = require "moonkeeper.compat"
local names = require "moonkeeper.names"
local read_token = require "moonkeeper.lint.lexer"

local ROCKS = "lua_modules/share/lua/5.4/" -- as in src/script/apps/sources.h
local NOT_FILES =
  { "_G", "coroutine", "debug", "io", "math", "os", "package", "string", "table", "utf8" }

local dependencies = {}

-- Returns the default templates of package.path.
local function new_templates()
  return { "?.lua", "?/init.lua", ROCKS .. "?.lua", ROCKS .. "?/init.lua" }
end

-- Adds the relative templates that a source appears to add to package.path.
local function add_templates(templates, text)
  if not text:find("package.path", 1, true) then
    return
  end
  for template in text:gmatch "[\"';]([%w_.][%w_./-]*%?[%w_/]*%.lua)" do
    table.insert(templates, (template:gsub("^%./", "")))
  end
end

local function list_candidates(templates, module)
  local paths, stem = {}, module:gsub("%.", "/")
  for i, template in ipairs(templates) do
    paths[i] = template:gsub("%?", { ["?"] = stem })
  end
  return paths
end

--- Returns a map from path to text with the main script and the files that it may need.
---@param fs bundle.FileSystem
---@param directory string The prefix of all paths in `fs`.
function dependencies.collect(fs, directory, main, main_text)
  local files, templates, is_listed = {}, new_templates(), {}
  local function add(path, text)
    text = text or not files[path] and fs.read(directory .. path)
    if not text then
      return
    end
    files[path] = text
    add_templates(templates, text)
    for module in text:gmatch "%f[%w_]require[%s(,]*[\"']([%w_][%w_./-]*)[\"']" do
      for _, candidate in ipairs(list_candidates(templates, module)) do
        add(candidate)
      end
    end
    for machine in text:gmatch "[\"']([%w_./-]+%.sm%.lua)[\"']" do
      add((machine:gsub("^%./", "")))
    end
    -- Libraries often compute the names of their own modules.
    local library = path:match("^" .. ROCKS .. "[^/.]+")
    if library and not is_listed[library] then
      is_listed[library] = true
      for _, file in ipairs(fs.list(directory .. library) or {}) do
        add(library .. "/" .. file)
      end
    end
  end
  add(main, main_text)
  return files
end

-- Returns { module, at } for each call of require with a literal name, and the set of the strings within
-- calls of pcall and xpcall. The text must compile.
local function scan(text)
  local calls, probed, depth = {}, {}, 0
  local protected_depth, previous, follows_parenthesis -- `previous` is the name before any parenthesis.
  local kind, at, past, value = read_token(text, 1)
  while kind ~= "eof" do
    if kind == "(" then
      depth = depth + 1
      if previous == "pcall" or previous == "xpcall" then
        protected_depth = protected_depth or depth
      end
    elseif kind == ")" then
      if depth == protected_depth then
        protected_depth = nil
      end
      depth = depth - 1
    elseif kind == "string" and value and protected_depth then
      probed[value] = true
    elseif kind == "string" and value and previous == "require" then
      local is_computed = follows_parenthesis and read_token(text, past) ~= ")"
      if not is_computed then
        table.insert(calls, { module = value, at = at })
      end
    end
    follows_parenthesis = kind == "("
    if not follows_parenthesis then
      previous = kind == "name" and value
    end
    kind, at, past, value = read_token(text, past)
  end
  return calls, probed
end

local function is_built_in(module, source)
  return module:match "^[^.]*" == "moonkeeper"
    or names.is_one_of(module, NOT_FILES)
    or compat.find(module, source) ~= nil
end

--- Returns { module, path, line } for each module that the app's own files require, directly or through
--- libraries, but that is absent. Ignores a module for which the same file probes with pcall.
---@param prefix string The prefix of all keys in `files`.
function dependencies.list_missing(files, prefix)
  local missing, templates, queue, is_seen = {}, new_templates(), {}, {}
  for _, path in ipairs(names.sorted_keys(files)) do
    add_templates(templates, files[path])
    if not path:find("^lua_modules/", #prefix + 1) then
      table.insert(queue, path)
    end
  end
  local function resolve(module)
    for _, path in ipairs(list_candidates(templates, module)) do
      if files[prefix .. path] then
        return prefix .. path
      end
    end
  end
  for _, path in ipairs(queue) do -- The loop extends the queue.
    local text = files[path]:gsub("^#[^\n]*", "")
    local calls, probed = scan(load(text, path, "t") and text or "")
    for _, call in ipairs(calls) do
      local module, found = call.module, resolve(call.module)
      if not is_seen[module] and not probed[module] and not is_built_in(module, files[found]) then
        local line = select(2, text:sub(1, call.at):gsub("\n", "")) + 1
        table.insert(
          found and queue or missing,
          found or { module = module, path = path, line = line }
        )
        is_seen[module] = true
      end
    end
  end
  return missing
end

return dependencies
