-- moonkeeper apps call: runs a command that an app has registered with mk.command.
local cli = require "moonkeeper.cli"
local inspect = require "moonkeeper.cli.apps.inspect"
local mk = require "moonkeeper"
local names = require "moonkeeper.util.names"

local NO_COMMAND <const> = nil -- makes app_read list the app's commands
local NO_ARGUMENTS <const> = nil

local function to_cell(value)
  if value == nil or value == mk.null then
    return "-"
  end
  return type(value) == "table" and cli.to_json(value) or tostring(value)
end

local function is_record(value)
  if type(value) ~= "table" then
    return false
  end
  for key in pairs(value) do
    if type(key) ~= "string" then
      return false
    end
  end
  return true
end

-- Returns the sorted names of the fields if the value is a list of records, or nil.
local function list_fields(rows)
  local fields = {}
  local count = 0
  -- A table with N entries is a list if it has the keys 1 to N, in whatever order pairs() visits
  -- them.
  for _, row in pairs(rows) do
    count = count + 1
    if rows[count] == nil or not is_record(row) then
      return nil
    end
    for name in pairs(row) do
      fields[name] = true
    end
  end
  return names.sorted_keys(fields)
end

local function print_rows(rows, columns)
  local titles = {}
  for i, name in ipairs(columns) do
    local is_number = rows[1] and type(rows[1][name]) == "number"
    -- "|" and ">" have a meaning in the titles of cli.print_list(), where ">" aligns a column to
    -- the right.
    titles[i] = (is_number and ">" or "") .. name:upper():gsub("[|>_%c]", " ")
  end
  cli.print_list(rows, table.concat(titles, "|"), function(row)
    local cells = {}
    for i, name in ipairs(columns) do
      cells[i] = to_cell(row[name])
    end
    return cells
  end)
end

-- Prints a list of records as a table, a single record as one row per field, and other tables as
-- JSON.
local function print_result(result, command)
  if result == nil then
    return
  end
  if type(result) ~= "table" then
    return io.write(to_cell(result), "\n")
  end
  local fields = list_fields(result)
  if fields then
    local columns = command.columns or fields
    if #columns > 0 and #columns <= cli.COLUMNS_MAX then
      return print_rows(result, columns)
    end
  end
  if not is_record(result) then
    return cli.print(result)
  end
  local rows = {}
  for i, name in ipairs(names.sorted_keys(result)) do
    rows[i] = { field = name, value = to_cell(result[name]) }
  end
  if rows[1] then
    print_rows(rows, { "field", "value" })
  end
end

local function print_commands(app, commands)
  if #commands == 0 then
    cli.note(app .. " has no commands for which you have the permission")
    if cli.output == "table" then
      return
    end
  end
  cli.print_list(commands, "COMMAND|ARGUMENTS|PERMISSION|DESCRIPTION", function(command)
    return {
      command.name,
      command.max == 0 and "-" or command.arguments,
      command.permission,
      command.help,
    }
  end)
end

-- Runs a command on the member `id`, or on the leader if that is nil. Returns { reply, command },
-- where `command` is the command's declaration, or nil and an error.
local function call(id, app, name, arguments)
  -- The listing tells whether the command only reads, which selects the method. The call then goes
  -- to the node that has sent the listing, even if the leader changes in between.
  local listing, err = inspect.request_app("app_read", id, app, NO_COMMAND, NO_ARGUMENTS)
  if not listing then
    return nil, err
  end
  local command, nearest = cli.find_named(listing.commands, name)
  local is_read_only = command and command.read_only
  local method = is_read_only and "app_read" or "app_call"
  local reply, failure = inspect.request_app(method, listing.node, app, name, arguments)
  if reply then
    return { reply = reply, command = command or {} }
  end
  if failure.code == "not_found" and nearest then
    failure.message = ("%s; did you mean %s?"):format(failure.message, nearest)
  end
  return nil, failure
end

local function call_all(app, name, arguments)
  local replies = mk.array {}
  local exit_code = 0
  -- Without flags, list_hosts() selects every member that runs the app or is unreachable.
  for _, id in ipairs(inspect.list_hosts(app, {})) do
    local outcome, err = call(id, app, name, arguments)
    replies[#replies + 1] = outcome and outcome.reply or { node = id, error = err.message }
    if not outcome then
      exit_code = inspect.report(id, err, ("run %s on"):format(name))
    elseif cli.output ~= "json" then
      if cli.output == "table" then
        cli.printf("%s:", id)
      end
      print_result(outcome.reply.result, outcome.command)
    end
  end
  if cli.output == "json" then
    cli.print(replies)
  end
  cli.exit(exit_code)
end

return function(args, flags)
  local app = args[1]
  local name = args[2]
  local arguments = table.move(args, 3, #args, 1, mk.array {})
  if flags.all then
    if flags.node or not name then
      cli.usage_error "--all needs a COMMAND and excludes --node"
    end
    return call_all(app, name, arguments)
  end
  if not name then
    local listing = inspect.check_app_reply(
      app,
      inspect.request_app("app_read", flags.node, app, NO_COMMAND, NO_ARGUMENTS)
    )
    return print_commands(app, listing.commands)
  end
  local outcome = inspect.check_app_reply(app, call(flags.node, app, name, arguments))
  if cli.output == "json" then
    return cli.print(outcome.reply.result)
  end
  print_result(outcome.reply.result, outcome.command)
end
