-- Prints a stored version of an app. Only the nodes resolve references to secrets, so a bundle
-- contains none of their values.
local cli = require "moonkeeper.cli"
local differences = require "moonkeeper.cli.apps.differences"
local mk = require "moonkeeper"
local outdated = require "moonkeeper.deploy.outdated"

local function sorted_keys(map)
  return differences.list_keys(map, {})
end

-- Returns true if a key needs no brackets in a table constructor. Compiling it excludes Lua's
-- keywords.
local function is_identifier(key)
  return type(key) == "string" and key:find "^[%a_][%w_]*$" and load("local " .. key) ~= nil
end

-- Formats a value as a Lua expression, so that the output can be given to `apps deploy --config`.
local function format_value(value, indent)
  if value == mk.null then
    return "nil"
  end
  -- %q writes a float in hexadecimal, so the decimal form is preferred if it loses no precision.
  if math.type(value) == "float" and tonumber(tostring(value)) == value then
    return tostring(value)
  end
  if type(value) ~= "table" then
    return ("%q"):format(value)
  end
  local lines = {}
  local inner = indent .. "  "
  for i, key in ipairs(sorted_keys(value)) do
    local label = ""
    if is_identifier(key) then
      label = key .. " = "
    elseif key ~= i then -- Numeric keys sort first, so the elements of a list need no label.
      label = ("[%s] = "):format(format_value(key))
    end
    lines[i] = ("%s%s%s,\n"):format(inner, label, format_value(value[key], inner))
  end
  return #lines == 0 and "{}" or ("{\n%s%s}"):format(table.concat(lines), indent)
end

-- Prints one file with line numbers. Its path may omit the leading directory, which is the app's
-- name.
local function print_numbered(app, name, path)
  local text = app.files[path] or app.files[name .. "/" .. path]
  if not text then
    cli.fail(
      "not_found",
      ("the version has no file %s; its main script is %s"):format(path, app.path)
    )
  end
  if cli.output == "json" then
    return cli.print { path = path, text = text }
  end
  local number = 0
  for line in text:gsub("\n$", ""):gmatch "[^\n]*" do
    number = number + 1
    cli.printf("%5d  %s", number, line)
  end
end

-- Prints the settings and all files of a version, or only `file` if that is given. `version` is a
-- version record of mk.apps.
return function(name, version, file)
  local app = cli.from_msgpack(cli.query("mk.apps", "bundle", { id = version.id }))
  if file then
    return print_numbered(app, name, file)
  end
  local config = app.config or {}
  if outdated.has_source(app) then
    cli.note(
      ("%s: version %d cannot run, because %s"):format(name, version.version, outdated.REASON)
    )
  end
  if cli.output == "json" then
    return cli.print {
      name = name,
      version = version.version,
      state = version.state,
      hash = version.hash,
      main = app.path,
      files = app.files,
      config = config,
    }
  end
  cli.printf(
    "-- %s version %d (%s, %s), main script %s",
    name,
    version.version,
    version.hash,
    version.state,
    app.path
  )
  io.write("\n-- ==> configuration <==\nreturn ", format_value(config, ""), "\n")
  for _, path in ipairs(sorted_keys(app.files)) do
    cli.printf("\n-- ==> %s <==", path)
    io.write((app.files[path]:gsub("\n$", "")), "\n")
  end
end
