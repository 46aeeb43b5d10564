-- A static check that runs before an app's main chunk. It finds misspelled names that would otherwise fail
-- only when their code runs. The arguments are the main chunk, a function that returns the app's files as a
-- map from path to text, and whether the check is strict, as in `moonkeeper lint` and `apps deploy`.
--
-- A node rejects only unknown fields in expressions that begin with the module itself, such as `mk.kv.lst`.
-- That rule must not grow: an upgrade would stop apps that have a mistake in code that never runs. The strict
-- check also follows aliases and covers methods, event names and options.
local main, list_files, is_strict = ...
local core = require "moonkeeper.core"
local names = require "moonkeeper.names"
local walk = require "moonkeeper.lint.walker"
local signatures = is_strict and require "moonkeeper.lint.signatures"

-- Options that are accepted at run time although they are not part of the documented API.
local READ_OPTIONS = { index = true, changed_from = true }
local UNDOCUMENTED = {
  ["mk.raft.query"] = READ_OPTIONS,
  ["mk.Machine:query"] = READ_OPTIONS,
  ["mk.lease.get"] = READ_OPTIONS,
  ["mk.kv.get"] = READ_OPTIONS,
  ["mk.kv.list"] = { index = true },
  ["mk.kv.count"] = { index = true },
  ["mk.exec.spawn"] = { timeout_ms = true, max_bytes = true },
}

-- In addition to the walker's literals, a value is one of:
--   { builtin }            a global function that the rules know, such as `require`
--   { path, part }         the module or one of its tables, such as "mk.kv"
--   { path }               a function or method, such as "mk.kv.get" or "mk.Holder:release"
--   { class }              an object, such as "mk.Holder"
local BUILTINS = { require = true, assert = true, pcall = true, xpcall = true }

local mistakes -- { at, message } for the current walk
local protected_calls = 0 -- number of enclosing calls of pcall

-- Under pcall, a script may be probing for a feature of another release. Such a name is reported only if it
-- resembles a known name.
local function report(at, message)
  if protected_calls == 0 or message:find "did you mean" then
    mistakes[#mistakes + 1] = { at = at, message = message }
  end
end

local function index_module(value, name, at)
  local ok, found = pcall(function()
    return value.part[name]
  end)
  if not ok then
    return report(at, (tostring(found):gsub("^[^ ]*:%d+: ", "")))
  end
  local path = value.path .. "." .. name
  if path == "mk.saved" or path == "mk.null" then
    return nil
  end
  return { path = path, part = type(found) == "table" and found or nil }
end

local function index_object(class, name, at)
  local path = class .. ":" .. name
  if signatures[path] then
    return { path = path }
  end
  local methods = {}
  for other in pairs(signatures) do
    if other:sub(1, #class + 1) == class .. ":" then
      methods[#methods + 1] = other:sub(#class + 2)
    end
  end
  table.sort(methods)
  report(
    at,
    ("unknown method %s; %s"):format(path, names.suggest(names.nearest(name, methods), methods))
  )
end

local function check_options(path, keys, known, assigned)
  local undocumented = UNDOCUMENTED[path] or {}
  for _, key in ipairs(keys) do
    local words, word = known[key.name], key.value.string
    local is_misspelled_word = type(words) == "table" and word and names.nearest(word, words)
    if
      (not words or is_misspelled_word)
      and not undocumented[key.name]
      and not assigned[key.name]
    then
      local message = names.option_error({ [key.name] = word or true }, known)
      if message then
        report(key.at, path .. ": " .. message)
      end
    end
  end
end

local function is_protected_call(callee)
  return callee.builtin == "pcall" or callee.builtin == "xpcall"
end

local function find_signature(callee)
  return signatures and signatures[callee.path] or {}
end

---@type lint.Rules
local rules = {}
local assigned -- result of the previous walk of the file, or nil

function rules.global(name)
  if BUILTINS[name] and not (assigned and assigned.variables[name]) then
    return { builtin = name }
  end
end

function rules.bind(value)
  if is_strict or is_protected_call(value) then
    return value
  end
  return value.is_require and { path = value.path, part = value.part } or {}
end

function rules.index(value, name, at, is_method)
  if value.class and is_method then
    return index_object(value.class, name, at)
  end
  if value.part and not is_method and (is_strict or not value.is_require) then
    return index_module(value, name, at)
  end
end

function rules.open_call(callee)
  if is_protected_call(callee) then
    protected_calls = protected_calls + 1
  end
  return find_signature(callee).callbacks
end

function rules.close_call(callee, arguments)
  if is_protected_call(callee) then
    protected_calls = protected_calls - 1
  end
  if callee.builtin == "assert" then
    return is_strict and arguments[1] or nil
  end
  if callee.builtin == "require" and arguments[1] and arguments[1].string == "moonkeeper" then
    return { path = "mk", part = require "moonkeeper", is_require = true }
  end
  local signature = find_signature(callee)
  local event = arguments[signature.event]
  local message = event and event.string and core.event_name_error(event.string)
  if message then
    report(event.at, message)
  end
  for position, known in pairs(signature.options or {}) do
    local keys = arguments[position] and arguments[position].keys
    if keys then
      check_options(callee.path, keys, known, assigned and assigned.fields or {})
    end
  end
  return signature.result
end

-- Raises an error for the first mistake in a file.
local function check_file(path, text)
  mistakes, assigned = {}, nil
  assigned = walk(text, rules)
  if #mistakes == 0 then
    return
  end
  -- The first walk could not know about later assignments, which can make a suspect name valid.
  mistakes = {}
  walk(text, rules, assigned)
  table.sort(mistakes, function(a, b)
    return a.at < b.at
  end)
  if #mistakes == 0 then
    return
  end
  local line = select(2, text:sub(1, mistakes[1].at):gsub("\n", "")) + 1
  error(("%s:%d: %s"):format(path, line, mistakes[1].message), 0)
end

local is_checked = {} -- by path

local function check_new_files()
  local files, paths = list_files(), {}
  for path, text in pairs(files) do
    if not is_checked[path] and text:find "require%s*%(?%s*[\"']moonkeeper[\"']" then
      paths[#paths + 1] = path
    end
    is_checked[path] = true
  end
  table.sort(paths)
  for _, path in ipairs(paths) do
    check_file(path, files[path])
  end
end

check_new_files()
if is_strict then
  -- The modules of a local app are not known until the main chunk requires them. Loading the API now
  -- ensures that check_file never enters a searcher.
  require "moonkeeper"
  for i, search in ipairs(package.searchers) do
    package.searchers[i] = function(name)
      local loader, data = search(name)
      if type(loader) == "function" then
        check_new_files()
      end
      return loader, data
    end
  end
end
core.reset_budget()
return main()
