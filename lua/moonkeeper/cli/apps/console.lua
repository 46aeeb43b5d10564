-- moonkeeper apps console: evaluates Lua inside a running app.
local cli = require "moonkeeper.cli"
local inspect = require "moonkeeper.cli.apps.inspect"
local user_text = require "moonkeeper.util.user_text"

local GREETING = [[
Connected to %s on %s. Enter Lua expressions or statements, and Ctrl-D to leave.
locals() lists the app's variables, and largest() its largest tables.]]

local function print_reply(reply)
  if cli.output == "json" then
    print(cli.to_json(reply))
  else
    io.write(reply.output or ""):flush()
  end
end

-- Prints the outcome and returns the exit code.
local function evaluate(id, app, source)
  local reply, err = inspect.request_app("app_console", id, app, user_text.skip_mark(source))
  if reply then
    print_reply(reply)
    return 0
  end
  if err.reply then -- The code may have printed something before it failed.
    print_reply(err.reply)
  end
  return inspect.report_app_error(app, err)
end

-- Returns true if the source compiles neither as an expression nor as a statement, but more input
-- could help.
local function is_incomplete(source)
  local _, expression_error = load("return " .. source, "=console", "t")
  if not expression_error then
    return false
  end
  local _, statement_error = load(source, "=console", "t")
  if not statement_error then
    return false
  end
  -- The compiler's message ends with "near <eof>" if the source ends too early.
  return statement_error:find "<eof>$" ~= nil or expression_error:find "<eof>$" ~= nil
end

-- Returns the next complete expression or statement, or nil at the end of the input.
local function read_input(prompt)
  local source
  repeat
    if cli.is_interactive then
      io.stderr:write(prompt, source and ">> " or "> ")
    end
    local line = io.read "L"
    if not line then
      return source
    end
    source = (source or "") .. line
  until not is_incomplete(source)
  return source
end

return function(args, flags)
  local app = args[1]
  if args[2] then
    cli.exit(evaluate(flags.node, app, cli.read_argument(args[2])))
  end
  -- Evaluating an empty source finds the node. The session stays there, even if the leader changes.
  local id =
    inspect.check_app_reply(app, inspect.request_app("app_console", flags.node, app, "")).node
  local exit_code = 0
  if cli.is_interactive then
    cli.note(GREETING:format(app, id))
  end
  local prompt = ("%s@%s"):format(app, id)
  while true do
    local source = read_input(prompt)
    if not source then
      break
    end
    if source:find "%S" then
      exit_code = math.max(exit_code, evaluate(id, app, source))
    end
  end
  if cli.is_interactive then
    cli.note ""
  else
    cli.exit(exit_code)
  end
end
