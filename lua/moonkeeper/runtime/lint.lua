-- A static check that runs before an app's main chunk. It finds misspelled names that would
-- otherwise fail only when their code runs. The arguments are the main chunk, a function that
-- returns the app's files as a map from path to text, and whether the check is strict, as in
-- `moonkeeper lint` and `apps deploy`.
--
-- A node rejects only unknown fields in expressions that begin with the module itself, such as
-- `mk.kv.lst`. That rule must not grow: an upgrade would stop apps that have a mistake in code that
-- never runs. The strict check also follows aliases and covers methods, event names and options. It
-- also warns about code that runs, but probably not as intended.
--
-- runtime/lint/walker.lua reads each file and calls the rules below, which determine what is known
-- about the value of each expression. A position, `at`, is a byte offset in the file. The warnings
-- that need the whole file come from the other modules in runtime/lint/.
--
-- For example, in `local mk = require "moonkeeper"; mk.kv.lst()`, rules.global recognizes
-- `require`, rules.close_call returns the module, and rules.bind gives it to the variable.
-- rules.index then finds `kv` in the real module, and reports `lst`.
local main, list_files, is_strict = ...
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"
local walk = require "moonkeeper.runtime.lint.walker"
-- By the path of each API function, a table with any of these fields:
--   arity            the number of parameters, unless it is variable
--   event            the position of the argument that names an event
--   event_fields     the fields of each built-in event
--   options          the accepted options, by the position of the argument
--   callbacks        the values of a callback's parameters, by the position of the argument
--   result           the value of the first result
--   result_fields    its fields, if it describes the node or the outcome of a program or request
--   response_fields  the fields of the response that a route's handler returns
--   is_async         true if the function can wait
local signatures = is_strict and require "moonkeeper.runtime.lint.signatures"
local containers = is_strict and require "moonkeeper.work.containers"
local calls = is_strict and require "moonkeeper.runtime.lint.calls"
local defaults = is_strict and require "moonkeeper.runtime.lint.defaults"
local leadership = is_strict and require "moonkeeper.runtime.lint.leadership"
local operators = is_strict and require "moonkeeper.runtime.lint.operators"
local records = is_strict and require "moonkeeper.runtime.lint.records"
local unreachable = is_strict and require "moonkeeper.runtime.lint.unreachable"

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

-- The position of the options of each function that accepts `check`.
local CHECK_OPTIONS_POSITION =
  { ["mk.exec.run"] = 2, ["mk.http.get"] = 2, ["mk.http.post"] = 2, ["mk.http.request"] = 1 }
-- The fields of their results that are present even after a failure.
local OUTPUT_FIELDS = { stdout = true, body = true }
-- The fields that tell whether they have failed.
local OUTCOME_FIELDS = { status = true, code = true, signal = true, timed_out = true }
-- The position of each callback whose result only says whether it has returned an error.
local CALLBACK_POSITION = {
  ["mk.on"] = 2,
  ["mk.timer.after"] = 2,
  ["mk.timer.every"] = 2,
  ["mk.kv.follow"] = 2,
  ["mk.kv.subscribe"] = 3,
  ["mk.singleton"] = 2,
  ["mk.while_leader"] = 2,
  ["mk.task.defer"] = 1,
}

-- The functions that return an error if their callback has not run to its end.
local CAN_END_EARLY = { ["mk.lock.with"] = true, ["mk.task.with_timeout"] = true }

-- The functions that create a key or a route: the position of its name, and the prefix that
-- COMPATIBILITY.md reserves.
local RESERVED = {
  ["mk.kv.set"] = { position = 1, prefix = "mk." },
  ["mk.kv.add"] = { position = 1, prefix = "mk." },
  ["mk.kv.create"] = { position = 1, prefix = "mk." },
  ["mk.http.route"] = { position = 2, prefix = "/mk/" },
}

-- The functions that start a program, and the functions that start exclusive work.
local STARTS_PROGRAM = { ["mk.exec.run"] = true, ["mk.exec.spawn"] = true }
local STARTS_EXCLUSIVE_WORK = {
  ["mk.singleton"] = true,
  ["mk.while_leader"] = true,
  ["mk.lock.with"] = true,
  ["mk.lock.acquire"] = true,
}

-- In addition to the walker's literals, a value is one of:
--   { builtin }            a global function that the rules know, such as `require`
--   { path, part }         the module or one of its tables, such as "mk.kv", where `part` is that
--                          table; `is_require` marks the direct result of require "moonkeeper"
--   { path }               a function or method, such as "mk.kv.get" or "mk.Holder:release"
--   { is_foreign }         another module, or a value that comes from one
--   { class }              an object, such as "mk.Holder"
--   { at, unchecked }      the result of a call without `check`, where `unchecked` is the
--                          function's path; a variable has `unchecked_before` instead
--   { map }                the results or the errors of mk.task.map, which share `map`, a table
--                          { at, can_fail, is_checked }; the results have the errors in `second`
--   { at, if_ignored }     a result that the script must test, where `if_ignored` is the warning;
--                          it also has `is_checked` after a test
--   { call }               the result of a lint.Call, until a variable receives it
-- The modules in lint/ describe further values. {} is an unknown value, and so is a rule's result
-- of nil.

local BUILTINS =
  { require = true, assert = true, pcall = true, xpcall = true, tonumber = true, error = true }

local IGNORED_OUTCOME = "the outcome of %s is ignored; pass check = true to raise an error on failure, "
  .. "or check = false if this is intended"
local IGNORED_MAP = "the errors that mk.task.map returns are ignored; wrap the call in assert, "
  .. "or assign its result to _ if this is intended"
local IGNORED_JOIN = "the error that join returns is ignored; check it, use wait to leave it uncaught, "
  .. "or assign the result to _ if this is intended"
local IGNORED_ENDING = "the result of %s is ignored; its function may not have finished, so check the "
  .. "error, or assign the result to _ if this is intended"
local SURPLUS_OPTIONS = "%s takes no options here; remove them"
local OPTION_IN_ARGV = '%s is not part of argv; write %s({ "program" }, { %s = ... })'
local RESERVED_PREFIX = 'the prefix "%s" is reserved for moonkeeper; choose another name'
local UNCHECKED_MAP = "the result of mk.task.map is used unchecked; it is nil if any call fails, "
  .. "so test it or wrap the call in assert"

---@class lint.Usage What a file does, as far as the warnings about the whole file need it.
---@field calls lint.Call[]
---@field loops lint.Loop[]
---@field containers table<integer, string> By position, the warning for a call that starts a container.
---@field is_exclusive boolean? True if the file calls one of STARTS_EXCLUSIVE_WORK.
---@field has_cleanup boolean? True if it calls mk.exec.defer.
---@field has_tasks boolean? True if it calls mk.task.spawn.

-- The state of the current walk. A mistake fails the check, whereas a warning does not.
local mistakes -- a list of { at, message }
local warnings -- a set of messages by position
---@type lint.Assignments Assignments found by the previous walk of the file. Empty during the first walk.
local assigned
---@type lint.Usage
local usage
local protected_calls = 0 -- number of enclosing calls of pcall

-- Under pcall, a script may be probing for a feature of another release. Such a name is reported
-- only if it resembles a known name.
local function report_mistake(at, message, nearest)
  if protected_calls == 0 or nearest then
    mistakes[#mistakes + 1] = { at = at, message = message }
  end
end

local function warn(at, message)
  warnings[at] = warnings[at] or {}
  warnings[at][message] = true
end

-- Returns the value of a field of the module or of one of its tables. Reports an unknown field.
local function index_module(value, name, at)
  -- The tables of the API raise an error for an unknown field. It is reported without its
  -- FILE:LINE.
  local ok, found = pcall(function()
    return value.part[name]
  end)
  if not ok then
    local nearest = names.nearest(name, names.sorted_keys(value.part))
    report_mistake(at, tostring(found):gsub("^[^ ]*:%d+: ", ""), nearest)
    return nil
  end
  local path = value.path .. "." .. name
  if path == "mk.saved" or path == "mk.null" then
    return nil -- These are data, not tables of API functions.
  end
  return { path = path, part = type(found) == "table" and found or nil }
end

-- Returns the value of a method of an object of the API. Reports an unknown method.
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
  local nearest = names.nearest(name, methods)
  report_mistake(
    at,
    ("unknown method %s; %s"):format(path, names.suggest(nearest, methods)),
    nearest
  )
end

-- Returns true if an option is unknown, or if it takes one of several words and its value resembles
-- one. `accepted` is the option's entry in the signature, and `word` is its value if that is a
-- literal string.
local function is_suspect_option(accepted, word)
  if not accepted then
    return true
  end
  local takes_words = type(accepted) == "table"
  return takes_words and word and names.nearest(word, accepted)
end

-- Reports the misspelled keys of a table constructor. A name that the file assigns as a field is
-- exempt, because the script may use the table for its own data too, or change the option before
-- the call.
local function check_options(path, keys, known)
  local undocumented = UNDOCUMENTED[path] or {}
  for _, key in ipairs(keys) do
    local word = key.value.string
    local is_exempt = undocumented[key.name] or assigned.fields[key.name]
    if is_suspect_option(known[key.name], word) and not is_exempt then
      local message, nearest = names.option_error({ [key.name] = word or true }, known)
      if message then
        report_mistake(key.at, path .. ": " .. message, nearest)
      end
    end
  end
end

local function is_protected_call(callee)
  return callee.builtin == "pcall" or callee.builtin == "xpcall"
end

local function find_signature(callee)
  if not is_strict then
    return {}
  end
  return signatures[callee.path] or {}
end

-- ---- the rules that the walker calls ------------------------------------------------------------

---@type lint.Rules
local rules = {}

-- Returns the value of a global variable.
function rules.global(name)
  if BUILTINS[name] and not assigned.variables[name] then
    return { builtin = name }
  end
end

-- Receives a value whose exit code or status the script does not examine.
local function warn_if_unexamined(value)
  if value.unchecked then
    warn(value.at, IGNORED_OUTCOME:format(value.unchecked))
  elseif value.map and value.map.can_fail and not value.map.is_checked then
    warn(value.map.at, IGNORED_MAP)
  elseif value.if_ignored and not value.is_checked then
    warn(value.at, value.if_ignored)
  end
end

function rules.discard(value)
  warn_if_unexamined(value)
  if value.call then
    value.call.is_discarded = true
  end
end

function rules.loop(loop)
  if is_strict then
    table.insert(usage.loops, loop)
  end
end

local function mark_checked(value)
  if value.if_ignored then
    value.is_checked = true
  end
  if value.map then
    value.map.is_checked = true
  end
end

function rules.test(value)
  if is_strict then
    mark_checked(value)
    defaults.test(value)
    return operators.to_condition(value)
  end
end

function rules.assume(condition, value, is_true)
  if is_strict then
    return operators.assume(condition, value, is_true)
  end
end

-- Receives a value that the script uses as a table.
function rules.read(value)
  local is_map_result = value.second ~= nil
  if is_map_result and not value.map.is_checked then
    warn(value.map.at, UNCHECKED_MAP)
  end
end

function rules.operate(operator, left, right)
  if not is_strict then
    return nil
  elseif operator == "#" then
    rules.read(left)
    return nil
  end
  mark_checked(left)
  mark_checked(right or {})
  local result = operators.evaluate(operator, left, right)
  defaults.operate(operator, left, right, result)
  return result
end

-- Returns true if the options of a call are known not to contain `check`.
local function lacks_check(options)
  if not options then
    return true
  end
  if not options.keys then
    return false
  end
  for _, key in ipairs(options.keys) do
    if key.name == "check" then
      return false
    end
  end
  return not assigned.fields.check
end

-- Returns the part of a variable's value that the check on a node may use.
local function restrict_for_node(value)
  -- An alias of pcall is followed, because it only prevents reports.
  if is_protected_call(value) then
    return value
  end
  -- Otherwise, only the variable that receives the module is followed. It loses the mark
  -- is_require, so an alias of it is unknown.
  if value.is_require then
    return { path = value.path, part = value.part }
  end
  return {}
end

-- Returns the value of a local variable that is initialized with `value`.
function rules.bind(value, variable)
  -- `get` marks a result of mk.kv.get (see lint/defaults.lua), whose error the second variable
  -- receives.
  if value.get and variable.has_second then
    value.get.is_checked = true
  end
  -- The value of a variable that is assigned later is unknown, because a loop or a closure can see
  -- that assignment. Only `get` is kept, because its warning concerns the first use of the
  -- variable.
  if variable.is_assigned then
    return { get = value.get }
  end
  -- The uses of an alias count for its record, so the mention that creates the alias does not.
  if value.reads and value.uses > 0 then
    value.uses = value.uses - 1
  end
  -- lint/calls.lua treats a result as discarded if its variable is never used. A script that means
  -- to leave it unused names the variable "_" or closes it.
  if value.call and variable.name ~= "_" and not variable.is_closed then
    value.call.variable = value
  end
  -- Any use of the variable may examine the outcome, or keep the handle.
  value.unchecked_before = value.unchecked or value.unchecked_before
  value.unchecked = nil
  value.call = nil
  value.defaulted = nil
  if is_strict then
    return value
  end
  return restrict_for_node(value)
end

-- Returns the value of value.name or, for a method, of value:name.
function rules.index(value, name, at, is_method)
  -- An expression such as mk.exec.run(argv).stdout drops the exit code.
  if OUTPUT_FIELDS[name] and value.unchecked then
    warn_if_unexamined(value)
  end
  if value.class and is_method then
    return index_object(value.class, name, at)
  end
  -- Tasks are often kept in a list, whose elements are unknown.
  if is_method and name == "join" and usage.has_tasks then
    return { path = "mk.Task:join" }
  end
  if value.is_foreign then
    return { is_foreign = true }
  end
  -- A node does not check the form require("moonkeeper").name.
  local is_covered = is_strict or not value.is_require
  if value.part and not is_method and is_covered then
    return index_module(value, name, at)
  end
  if is_strict then
    return operators.index(value, name) or records.find_default(value, name)
  end
end

-- Runs before the arguments of a call are read. Returns the values of the parameters of its
-- callbacks.
function rules.open_call(callee)
  if is_protected_call(callee) then
    protected_calls = protected_calls + 1
  end
  return find_signature(callee).callbacks
end

local function check_arguments(callee, signature, arguments)
  local event = arguments[signature.event]
  if event and event.string then
    local message, nearest = core.event_name_error(event.string)
    if message then
      report_mistake(event.at, message, nearest)
    end
  end
  for position, known in pairs(signature.options or {}) do
    local options = arguments[position]
    if options and options.keys then
      check_options(callee.path, options.keys, known)
    end
  end
end

-- Warns about options in a place where the function does not look for them.
local function warn_of_misplaced_options(callee, signature, arguments)
  local surplus = signature.arity and arguments[signature.arity + 1]
  if surplus and surplus.keys and surplus.keys[1] then
    warn(surplus.at, SURPLUS_OPTIONS:format(callee.path))
  end
  local takes_argv = STARTS_PROGRAM[callee.path] or callee.path == "mk.exec.defer"
  local argv = takes_argv and arguments[1] or {}
  for _, key in ipairs(argv.keys or {}) do
    warn(key.at, OPTION_IN_ARGV:format(key.name, callee.path, key.name))
  end
end

local function warn_if_reserved(callee, arguments)
  local rule = RESERVED[callee.path]
  local name = rule and arguments[rule.position]
  if name and name.string and name.string:sub(1, #rule.prefix) == rule.prefix then
    warn(name.at, RESERVED_PREFIX:format(rule.prefix))
  end
end

-- Returns true if the script does nothing with a variable's result but to read its output, and to
-- return it from fn.
local function is_only_returned(value, fn)
  local other_uses = value.uses - #value.reads
  for _, returned in ipairs(fn.returns) do
    if returned == value then
      other_uses = other_uses - 1
    end
  end
  for _, read in ipairs(value.reads) do
    if OUTCOME_FIELDS[read.name] then
      return false
    end
  end
  return other_uses <= 0
end

-- Returns the function of the file whose results a call passes on, or nil.
local function find_returning_function(call)
  if call.path == "mk.lock.with" then
    return call.arguments[#call.arguments]
  end
  return not call.runner.is_task and call.target or nil
end

-- Warns if a function returns a response or the result of a program without examining it.
local function warn_of_returned_outcomes(fn, is_visited)
  if not fn or not fn.returns or is_visited[fn] then
    return
  end
  is_visited[fn] = true
  for _, value in ipairs(fn.returns) do
    local path = value.unchecked_before
    if value.unchecked or (path and is_only_returned(value, fn)) then
      warn(value.at, IGNORED_OUTCOME:format(value.unchecked or path))
    elseif value.call then
      warn_of_returned_outcomes(find_returning_function(value.call), is_visited)
    end
  end
end

-- Returns the functions in a definition of a kind of task, or in a table of such definitions.
local function list_task_functions(definition)
  local found = { definition }
  for _, key in ipairs(definition.keys or {}) do
    table.insert(found, operators.find_key(key.value, "run") or key.value)
  end
  return found
end

-- Returns the callbacks of a call for which a failed response or program counts as a success. The
-- runtime examines the results of subscriptions, commit hooks and mk.kv.follow.
local function list_unexamining_callbacks(path, arguments)
  local is_commit_hook = path == "mk.on" and arguments[1] and arguments[1].string == "commit"
  if is_commit_hook or path == "mk.kv.subscribe" or path == "mk.kv.follow" then
    return {}
  elseif path == "mk.Queue:define" then
    return list_task_functions(arguments[2] or arguments[1] or {})
  elseif path == "mk.singleton" then
    return { arguments[2], operators.find_key(arguments[3], "check") }
  elseif path == "mk.task.map" then
    return { arguments[3] }
  end
  return { arguments[CALLBACK_POSITION[path]] }
end

local function check_callback_results(callee, arguments)
  local callback = arguments[CALLBACK_POSITION[callee.path]]
  for _, value in ipairs(callback and callback.returns or {}) do
    mark_checked(value) -- A returned error fails the callback.
  end
  for _, fn in ipairs(list_unexamining_callbacks(callee.path, arguments)) do
    warn_of_returned_outcomes(fn, {})
  end
end

local function record_usage(path, argv, at)
  if STARTS_EXCLUSIVE_WORK[path] then
    usage.is_exclusive = true
  elseif path == "mk.exec.defer" then
    usage.has_cleanup = true
  elseif path == "mk.task.spawn" then
    usage.has_tasks = true
  elseif STARTS_PROGRAM[path] and argv and argv.words then
    usage.containers[at] = containers.find_warning(argv.words)
  end
end

-- Marks the result of a call if it can report a failure, so that warn_if_unexamined() applies to
-- it.
---@param call lint.Call
local function require_examination(result, call)
  local callee = call.callee
  local arguments = call.arguments
  local options_position = CHECK_OPTIONS_POSITION[callee.path]
  if callee.path == "mk.task.map" then
    local returns = arguments[3] and arguments[3].returns
    -- A function that is known to return nothing cannot return an error.
    result.map = { at = call.at, can_fail = not returns or #returns > 0 }
    result.second = { map = result.map }
  elseif callee.path == "mk.Task:join" and not arguments[1] then
    result.if_ignored = IGNORED_JOIN
  elseif CAN_END_EARLY[callee.path] then
    result.if_ignored = IGNORED_ENDING:format(callee.path)
  elseif options_position and lacks_check(arguments[options_position]) then
    result.unchecked = callee.path
  end
end

-- Returns the first result of a call, for the strict check.
---@param call lint.Call
local function describe_result(call, signature)
  local callee = call.callee
  local arguments = call.arguments
  local result = records.describe_result(call, signature) or { uses = 0 }
  result.at = call.at
  result.call = call
  result.class = signature.result and signature.result.class
  result.get = defaults.describe_result(call)
  result.is_foreign = callee.is_foreign or callee.builtin == "require"
  operators.describe_result(result, call)
  if callee.path == "mk.config.get" and arguments[2] then
    result.number = arguments[2].number -- the default
  end
  require_examination(result, call)
  return result
end

-- Runs after the arguments of a call have been read. Checks them, and returns the value of the
-- call.
function rules.close_call(callee, arguments, at, scope)
  if is_protected_call(callee) then
    protected_calls = protected_calls - 1
  end
  local first = arguments[1] or {}
  if callee.builtin == "require" and first.string == "moonkeeper" then
    return { path = "mk", part = require "moonkeeper", is_require = true }
  elseif not is_strict then
    return nil
  elseif callee.builtin == "assert" then
    rules.test(first)
    return first
  end
  for _, argument in ipairs(arguments) do
    rules.read(argument)
  end
  -- Only a function of the file has `returns`.
  local is_known = callee.path or callee.builtin or callee.returns or callee.is_foreign
  if not is_known then
    return nil
  end
  local signature = find_signature(callee)
  check_arguments(callee, signature, arguments)
  check_callback_results(callee, arguments)
  warn_of_misplaced_options(callee, signature, arguments)
  warn_if_reserved(callee, arguments)
  record_usage(callee.path, arguments[1], at)
  return describe_result(calls.add(usage.calls, scope, callee, arguments, at), signature)
end

-- ---- checking the files -------------------------------------------------------------------------

local function find_line(text, at)
  local _, newlines = text:sub(1, at):gsub("\n", "")
  return newlines + 1
end

-- A container outlives the program that starts it, so exclusive work must stop it with a cleanup
-- command. The walker does not know which function calls which, so a file is judged as a whole.
local function warn_about_containers()
  if not usage.is_exclusive or usage.has_cleanup then
    return
  end
  for at, warning in pairs(usage.containers) do
    warn(at, warning .. "; stop it with mk.exec.defer in a singleton or under a lock")
  end
end

local function walk_file(text, known_assignments)
  mistakes = {}
  warnings = {}
  usage = { containers = {}, calls = {}, loops = {} }
  assigned = known_assignments or { variables = {}, fields = {} }
  return walk(text, rules, known_assignments)
end

local function report_warnings(path, text)
  warn_about_containers()
  defaults.check(usage.calls, warn)
  calls.check(usage.calls, warn)
  leadership.check(usage.calls, warn)
  records.check(usage.calls, assigned.fields, warn)
  for _, at in ipairs(names.sorted_keys(warnings)) do
    core.reset_budget()
    for _, message in ipairs(names.sorted_keys(warnings[at])) do
      core.add_lint_warning(("%s:%d: %s"):format(path, find_line(text, at), message))
    end
  end
end

-- Raises an error for the first mistake in a file, or else reports its warnings.
local function check_file(path, text)
  local assignments = walk_file(text)
  -- The first walk could not know about later assignments, which can define a function or make a
  -- suspect name valid.
  if is_strict or #mistakes > 0 then
    walk_file(text, assignments)
  end
  if is_strict then
    unreachable.check(usage.calls, usage.loops, report_mistake, warn)
  end
  table.sort(mistakes, function(a, b)
    return a.at < b.at
  end)
  if #mistakes > 0 then
    error(("%s:%d: %s"):format(path, find_line(text, mistakes[1].at), mistakes[1].message), 0)
  end
  if is_strict then
    report_warnings(path, text)
  end
  usage = nil -- The app should not pay for this memory.
end

local seen_paths = {}

-- Checks the files that have appeared since the last call, if they require the module.
local function check_new_files()
  local files = list_files()
  local paths = {}
  for path, text in pairs(files) do
    if not seen_paths[path] and text:find "require%s*%(?%s*[\"']moonkeeper[\"']" then
      paths[#paths + 1] = path
    end
    seen_paths[path] = true
  end
  table.sort(paths)
  for _, path in ipairs(paths) do
    check_file(path, files[path])
  end
end

-- Checks each module as it is found. The modules of a local app are not known until it requires
-- them.
local function check_modules_on_require()
  -- Loading the API now ensures that check_file never enters a searcher.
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

check_new_files()
if is_strict then
  check_modules_on_require()
end
core.reset_budget()
return main()
