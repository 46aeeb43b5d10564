-- moonkeeper apps new: creates a project from lua/examples/starter.
--
-- The project gets its own copy of the type declarations and of the luacheck configuration. It
-- therefore refers to no path of an installation, and works on every computer that checks it out.
local cli = require "moonkeeper.cli"
local names = require "moonkeeper.util.names"

local EXAMPLE_NAME = "starter" -- replaced with the app's name in the example's files
local NAME_BYTES_MAX = 63
local TYPES_DIRECTORY = ".types" -- hidden, so that it is neither deployed nor searched for tests

local NEXT_STEPS = [[
Created %s with the app main.lua, its settings.lua and the test main_test.lua.

Check it, test it in the simulator, and run it on a local cluster:
  cd %s
  moonkeeper lint . -c settings.lua
  moonkeeper test .
  moonkeeper dev . -c settings.lua

To deploy it to a real cluster, or to one that "moonkeeper dev" runs without an app:
  moonkeeper apps deploy %s . -c settings.lua]]

-- Applies the rule of the state machine mk.apps, so that the app can be deployed under its name.
local function check_name(name)
  if name:find "/" then
    cli.usage_error(
      ('invalid app name "%s": it contains "/"; run the command in the parent directory'):format(
        name
      )
    )
  elseif name == "eval" then
    cli.usage_error 'the app name "eval" is reserved; choose another name'
  elseif #name > NAME_BYTES_MAX or not name:find "^%w[%w_.-]*$" then
    local rule =
      "use at most %d letters, digits, '_', '.' and '-', and start with a letter or digit"
    cli.usage_error(('invalid app name "%s": %s'):format(name, rule:format(NAME_BYTES_MAX)))
  end
end

-- Returns the texts of the project's files by their relative paths.
local function render(name)
  local files = {}
  for source, text in pairs(cli.project_files()) do
    local file_name = source:match "[^/]*$"
    if source:find "^examples/" then
      files[file_name] = text:gsub(EXAMPLE_NAME, name)
    elseif source:find "^moonkeeper/meta/" then
      files[TYPES_DIRECTORY .. "/" .. file_name] = text
    else -- The only other source is the luacheck configuration.
      files[".luacheckrc"] = text
    end
  end
  return files
end

-- Returns true, or nil and the reason.
local function write_file(path, text)
  local file, open_error = io.open(path, "wb")
  if not file then
    return nil, open_error:sub(#path + #": " + 1) -- The message has the form "PATH: REASON".
  end
  local is_written, write_error = file:write(text)
  local is_closed, close_error = file:close()
  return is_written and is_closed, write_error or close_error
end

-- Returns true, or nil and the reason.
local function fill_directory(directory, files)
  local is_made, reason = cli.make_directory(directory .. "/" .. TYPES_DIRECTORY)
  if not is_made then
    return nil, reason
  end
  for path, text in pairs(files) do
    local is_written, write_reason = write_file(directory .. "/" .. path, text)
    if not is_written then
      return nil, write_reason
    end
  end
  return true
end

local function remove_directory(directory, files)
  for path in pairs(files) do
    os.remove(directory .. "/" .. path)
  end
  os.remove(directory .. "/" .. TYPES_DIRECTORY)
  os.remove(directory)
end

local function fail_to_create(name, reason)
  cli.fail(
    "io",
    ("cannot create the directory %s: %s"):format(name, reason),
    "Run the command in a directory that you can write to, on a disk with free space"
  )
end

local function run(args)
  local name = args[1]
  check_name(name)
  -- Creating the directory fails if anything has that name, so no later step can overwrite a file.
  local is_made, reason, exists = cli.make_directory(name)
  if exists then
    cli.fail(
      "exists",
      ("cannot create the directory %s: it already exists"):format(name),
      "Choose another name"
    )
  elseif not is_made then
    fail_to_create(name, reason)
  end
  local files = render(name)
  local is_filled, fill_reason = fill_directory(name, files)
  if not is_filled then
    remove_directory(name, files) -- A partial project would make the next attempt fail.
    fail_to_create(name, fill_reason)
  end
  local record = { app = name, files = names.sorted_keys(files), changed = true }
  cli.confirm_quietly(record, NEXT_STEPS, name, name, name)
end

return {
  name = "new",
  arguments = "NAME",
  min = 1,
  run = run,
  summary = "create a directory with an app to start from",
  about = "Create the directory NAME with a short app, its settings and a test. Hidden files configure "
    .. "luacheck and the Lua language server. The directory must not exist, and no cluster is needed. The "
    .. "commands lint, test, dev and apps deploy all accept the directory.",
}
