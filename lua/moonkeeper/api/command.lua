-- mk.command: the operator commands of an app. apps/manager/operations.lua passes requests to the
-- handler below.
--
-- A command runs in its own task, and only for a caller that has its permission. If it fails, the
-- caller receives the error, and the app is not affected.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local error_text = require "moonkeeper.util.error_text"
local names = require "moonkeeper.util.names"

-- These limits keep each reply within the size of a message between nodes.
local COMMANDS_MAX = 256
local NAME_BYTES_MAX = 63
local OPTIONS_BYTES_MAX = 768
local ERROR_BYTES_MAX = 4 << 10
local RESULT_BYTES_MAX = 240 << 10
local OPTIONS = {
  help = "string",
  permission = "string",
  arguments = "string",
  columns = "table",
  read_only = "boolean",
}

--- The description of a command that clients receive.
---@class command.Declaration
---@field name string
---@field help string
---@field permission string
---@field arguments string Synopsis, such as "NAME [KEY...]".
---@field columns string[]?
---@field read_only boolean
---@field min integer Minimum number of arguments.
---@field max integer? Maximum number of arguments, or nil for no limit.

---@class command.Request
---@field text string Name of the command. A read with an empty name lists the commands.
---@field args string[]
---@field user string?
---@field permissions string Permissions of the caller.
---@field is_read boolean? True if the request may run only a read-only command.
---@field is_check boolean? True if the request is only to be authorized.

--- The commands by name. `work_id` identifies the exclusive work, if any, that has registered a
--- command; see src/script/tasks/exclusive.h.
---@type table<string, { declaration: command.Declaration, fn: function, work_id: integer }>
local commands = {}
local commands_count = 0

local function fail(code, message, ...)
  return nil, core.error(code, message:format(...))
end

local function is_visible(declaration, request)
  return core.permits(request.permissions, "observe")
    or core.permits(request.permissions, declaration.permission)
end

local function list_commands(request)
  local list = core.array {}
  for _, name in ipairs(names.sorted_keys(commands)) do
    if is_visible(commands[name].declaration, request) then
      list[#list + 1] = commands[name].declaration
    end
  end
  return list
end

-- Returns the command that the request may run, or nil and an error.
local function authorize(request)
  local name = request.text
  local command = commands[name]
  if not command then
    return fail("not_found", "unknown command")
  end
  local declared = command.declaration
  if not core.permits(request.permissions, declared.permission) then
    return fail(
      "denied",
      'the command "%s" requires the permission "%s"',
      name,
      declared.permission
    )
  end
  if request.is_read and not declared.read_only then
    return fail("denied", 'the command "%s" is not read-only', name)
  end
  if declared.max == 0 and #request.args > 0 then
    return fail(
      "invalid",
      '%s takes no arguments; to accept some, give mk.command an option such as arguments = "NAME [KEY...]"',
      name
    )
  end
  if #request.args < declared.min or #request.args > (declared.max or math.huge) then
    return fail("invalid", "%s takes %s", name, declared.arguments)
  end
  return command
end

local function describe_error(err)
  return error_text(err):sub(1, ERROR_BYTES_MAX)
end

-- Returns the reply, which is { result } or, for an oversized result, { error }. Raises the error
-- of fn.
local function call_function(fn, request)
  local result, err = fn(request.args, { user = request.user })
  if not result and err then
    error(err, 0)
  end
  local size = #core.msgpack.encode { result = result }
  if size <= RESULT_BYTES_MAX then
    return { result = result }
  end
  return {
    error = ("the command has run, but its result has %d bytes, and the limit is %d"):format(
      size,
      RESULT_BYTES_MAX
    ),
  }
end

-- An uncaught error would make the app fail its trial, which no caller may be able to cause. The
-- command's own task catches the error, because the caller may have stopped waiting by then.
-- Returns true and the reply, or false and the error.
local function run_protected(command, request)
  local fn = command.fn
  core.set_work_id(command.work_id)
  core.begin_run(fn) -- Records the call in the app's trace, where fail_run() marks it as failed.
  local ok, outcome = callback.call_observed("command " .. request.text, call_function, fn, request)
  if not ok or outcome.error then
    core.fail_run()
  end
  return ok, outcome
end

-- Lists the commands, or authorizes and runs one. Returns the reply, or nil and an error for a
-- refused request. Once a command has started, its failure is part of a successful reply, so that
-- the call is audited.
---@param request command.Request
local function handle(request)
  if request.text == "" and request.is_read then
    return { commands = list_commands(request) }
  end
  local command, err = authorize(request)
  if not command then
    return nil, err
  end
  if request.is_check then
    return {}
  end
  local where = "command " .. request.text
  local ok, outcome = core.spawn_named(where, run_protected, command, request):join()
  if ok then
    if command.declaration.read_only then
      outcome.is_concealed = true -- The app manager then hides the app's secrets in the result.
    end
    return outcome
  end
  local text = describe_error(outcome)
  if not core.permits(request.permissions, "admin") then
    text = core.public_error(where, text) -- Withholds the text if it could contain a secret.
  end
  return { error = text }
end

-- Returns the minimum and maximum number of arguments for a synopsis. A nil maximum means no limit.
-- For example, "NAME [KEY]" yields 1 and 2. The second result of gsub counts the words.
local function count_arguments(synopsis)
  local required = synopsis:match "^[^[]*" -- Optional arguments start at the first bracket.
  local _, min = required:gsub("%w%S*", "")
  if synopsis:find("...", 1, true) then
    return min, nil
  end
  local _, max = synopsis:gsub("%S+", "")
  return min, max
end

-- Returns why a command cannot be registered, or nil.
local function find_defect(name, fn, opts)
  if type(name) ~= "string" or #name > NAME_BYTES_MAX or not name:find "^%w[%w_.-]*$" then
    local text =
      "the name must consist of at most %d letters, digits, periods, hyphens and underscores"
    return text:format(NAME_BYTES_MAX)
  end
  if type(fn) ~= "function" then
    return "the second argument must be a function"
  end
  local defect = names.option_error(opts, OPTIONS)
  if defect then
    return defect
  end
  if not opts or not opts.help then
    return "the option help is required"
  end
  for _, column in pairs(opts.columns or {}) do
    if type(column) ~= "string" then
      return "columns must be a list of field names"
    end
  end
  if #core.msgpack.encode(opts) > OPTIONS_BYTES_MAX then
    return ("the options must not exceed %d bytes"):format(OPTIONS_BYTES_MAX)
  end
  if not commands[name] and commands_count == COMMANDS_MAX then
    return ("an app can have at most %d commands"):format(COMMANDS_MAX)
  end
end

-- Registers fn(args, caller) as a command, in place of any command with the same name.
return function(name, fn, opts)
  local defect = find_defect(name, fn, opts)
  if defect then
    error("cannot register the command: " .. defect, 2)
  end
  local declaration = {
    name = name,
    help = opts.help,
    permission = opts.permission or "admin",
    arguments = opts.arguments or "",
    columns = opts.columns,
    read_only = opts.read_only or false,
  }
  declaration.min, declaration.max = count_arguments(declaration.arguments)
  core.check_permission(declaration.permission) -- Raises an error if the permission is unknown.
  core.handle(core.COMMANDS_PREFIX .. core.info().app, handle)
  if not commands[name] then
    commands_count = commands_count + 1
  end
  commands[name] = { declaration = declaration, fn = fn, work_id = core.work_id(fn) }
end
