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
local removed = is_strict and require "moonkeeper.removed"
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

-- The first results of the functions whose results differ from those of release 0.4. The second result is now
-- the error, so it must not be given a name that matches a pattern in `was`.
local GET_FORM = "mk.kv.get returns value, err, record; use record.version"
local TXN_FORM = "mk.kv.txn returns result, err; use result.results and result.succeeded"
local CHANGED_RESULTS = {
  ["mk.kv.get"] = { second = { was = { "version", "^ver$", "^rev$" }, form = GET_FORM } },
  ["mk.kv.txn"] = {
    second = { was = { "succe", "^ok$", "^won$" }, form = TXN_FORM },
    was_list = true,
    form = TXN_FORM,
  },
  ["mk.task.map"] = {
    second = { was = { "errors", "errs" }, form = "mk.task.map returns results, err, errors" },
  },
  ["mk.Socket:peer_certificate"] = {
    second = { was = { "" }, form = "socket:peer_certificate returns { der, algorithm }" },
  },
}

-- In addition to the walker's literals, a value is one of:
--   { builtin }            a global function that the rules know, such as `require`
--   { path, part }         the module or one of its tables, such as "mk.kv"
--   { path }               a function or method, such as "mk.kv.get" or "mk.Holder:release"
--   { class }              an object, such as "mk.Holder"
--   { is_token }           a field named `token`
--   { reads }              the parameter of a hook, with the position at which each field is read
--   { second } or { was }  a result in CHANGED_RESULTS
local BUILTINS = { require = true, assert = true, ipairs = true, pcall = true, xpcall = true }

local mistakes -- { at, message } for the current walk
local protected_calls = 0 -- number of enclosing calls of pcall

-- Under pcall, a script may be probing for a feature of another release. Such a name is reported only if it
-- resembles a known name or, in the strict check, has been removed.
local function report(at, message)
  if
    protected_calls == 0
    or message:find "did you mean"
    or is_strict and message:find "was removed"
  then
    mistakes[#mistakes + 1] = { at = at, message = message }
  end
end

local function report_change(value, at)
  mistakes[#mistakes + 1] = { at = at, message = value.form }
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
  if removed.explain(path) then
    return report(at, removed.explain(path))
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

local function is_former_fence(value)
  local has = {}
  for _, key in ipairs(value.keys or {}) do
    has[key.name] = true
  end
  return value.is_token or has.name and not has.key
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
      message = removed.explain(path .. " option " .. key.name)
        or message and path .. ": " .. message
      if message then
        report(key.at, message)
      end
    elseif key.name == "fence" and is_former_fence(key.value) then
      report(key.at, removed.explain "a token or a name as a fence")
    end
  end
end

local function check_commit_hook(hook)
  for name, at in pairs(hook and hook.parameters and hook.parameters[1].reads or {}) do
    local message = removed.explain("mk.CommitEvent." .. name)
    if message then
      report(at, message)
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
  if value.reads then
    value.reads[name] = value.reads[name] or at
  end
  if value.class and is_method then
    return index_object(value.class, name, at)
  end
  if value.part and not is_method and (is_strict or not value.is_require) then
    return index_module(value, name, at)
  end
  if name == "token" then
    return { is_token = true }
  end
end

function rules.name(value, name, at)
  if name == "_" or name:find "err$" then
    return
  end
  for _, pattern in ipairs(value.was or {}) do
    if name:find(pattern) then
      return report_change(value, at)
    end
  end
end

function rules.use_as_list(value, at)
  if value.was_list then
    report_change(value, at)
  end
end

function rules.open_call(callee)
  if is_protected_call(callee) then
    protected_calls = protected_calls + 1
  end
  local signature = find_signature(callee)
  if signature.event then
    return { [signature.event + 1] = { { reads = {} } } }
  end
  return signature.callbacks
end

function rules.close_call(callee, arguments, at)
  if is_protected_call(callee) then
    protected_calls = protected_calls - 1
  end
  if callee.builtin == "assert" then
    return is_strict and arguments[1] or nil
  end
  if callee.builtin == "ipairs" and arguments[1] then
    rules.use_as_list(arguments[1], at)
  end
  if callee.builtin == "require" and arguments[1] and arguments[1].string == "moonkeeper" then
    return { path = "mk", part = require "moonkeeper", is_require = true }
  end
  local signature = find_signature(callee)
  local event = arguments[signature.event]
  local message = event and event.string and core.event_name_error(event.string)
  if message then
    report(event.at, removed.explain("event " .. event.string) or message)
  end
  if event and event.string == "commit" then
    check_commit_hook(arguments[signature.event + 1])
  end
  for position, known in pairs(signature.options or {}) do
    local keys = arguments[position] and arguments[position].keys
    if keys then
      check_options(callee.path, keys, known, assigned and assigned.fields or {})
    end
  end
  return is_strict and CHANGED_RESULTS[callee.path] or signature.result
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
