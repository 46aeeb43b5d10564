-- Checks an app and its settings on this host, for `dev`, `lint`, `apps lint` and `apps deploy`.
-- A reference (deploy/references.lua) without a value gets a placeholder, so that all other
-- settings are still checked.
local bundle = require "moonkeeper.deploy.bundle"
local cli = require "moonkeeper.cli"
local dependencies = require "moonkeeper.deploy.dependencies"
local read_file = require "moonkeeper.cli.read_file"
local references = require "moonkeeper.deploy.references"

local FILE_BYTES_MAX = 16 << 20

local check = {}

---@type bundle.FileSystem The files of this host.
local fs = { list = cli.list_lua_files, real_path = cli.real_path }
check.fs = fs

function fs.read(path)
  local text, message, is_too_large = read_file(path, FILE_BYTES_MAX)
  if is_too_large then
    message = ("%s. A deployed app can have %d bytes in total"):format(message, bundle.BYTES_MAX)
  end
  return text, message
end

--- Returns the bundle of an app, without settings. Exits if `origin` is not a script.
function check.read_app(name, origin)
  cli.require_script(origin)
  return bundle.collect(fs, name, origin)
end

--- Warns about the modules that a bundle requires but lacks, even in code that a check does not
--- reach.
function check.note_missing_modules(name, app)
  for _, call in ipairs(dependencies.list_missing(app.files, name .. "/")) do
    cli.note(
      ("warning: %s:%d: cannot find module '%s'; add it to the app if this line can run"):format(
        call.path,
        call.line,
        call.module
      )
    )
  end
end

--- Reads the app in a directory, for src/cli/dev/app_source.c. Unlike a bundle, the result has the
--- paths of this host.
---@return { name: string, script: string, files: table<string, string> }
function check.read_directory(path)
  local directory = path:gsub("/+$", "")
  local name = bundle.name_directory(fs, directory)
  local app = bundle.collect(fs, name, path)
  check.note_missing_modules(name, app)
  -- The keys of app.files and app.path start with the app's name, which is replaced with the
  -- directory.
  local files = {}
  for key, text in pairs(app.files) do
    files[directory .. key:sub(#name + 1)] = text
  end
  return { name = name, script = directory .. app.path:sub(#name + 1), files = files }
end

--- Reads the file that a reference names, like mk.fs.read. Every failure counts as a missing file,
--- because a secret may be readable only by the node's user. The error matters only if the text is
--- nil.
function check.read_reference(path)
  return fs.read(path), { code = "not_found" }
end

---@class check.Findings
---@field error string? The first error in the bundle.
---@field violates_schema boolean? True if mk.config.declare has raised that error.
---@field uncertain_error string? An error that a placeholder may have caused.
---@field missing_module string? The module whose absence has caused `uncertain_error`.

-- Checks the state machines of a bundle, and then the app itself. find_error() describes the
-- parameters.
---@return check.Findings
local function lint_bundle(name, app, config, unchecked, environment)
  for path, text in pairs(app.files) do
    local message = path:find "%.sm%.lua$" and cli.lint_machine(text)
    if message then
      return { error = path .. ": " .. message }
    end
  end
  -- lint_app() checks the source and, if it is given settings, also runs the main chunk with them.
  local message, cause = cli.lint_app(name, app.path, app.files, config, environment)
  if not message then
    return {}
  end
  -- A violation of the schema is certain, because mk.config checks only the type of a placeholder.
  -- Bundled scripts also have rules for their settings outside the schema, but never apply them to
  -- the value of a reference.
  local is_bundled_rule = app.path:find "^bundled:" and cause.has_rejected_settings
  if #unchecked == 0 or cause.violates_schema or is_bundled_rule then
    return { error = message, violates_schema = cause.violates_schema }
  end
  -- The main chunk may have failed on a placeholder, so only the errors in its source are certain.
  local source_error = cli.lint_app(name, app.path, app.files)
  return {
    error = source_error,
    violates_schema = false,
    uncertain_error = message,
    missing_module = cause.missing_module,
  }
end

--- Returns the first error in a bundle that no placeholder can have caused, or nil.
---@param config table Settings without references.
---@param unchecked string[] A message for each reference that has a placeholder.
---@param environment table? A node's description of the environment in which it runs apps.
function check.find_error(name, app, config, unchecked, environment)
  return lint_bundle(name, app, config, unchecked, environment).error
end

-- Returns true if the app requires this absent module by a literal name, and so not by a
-- placeholder.
local function is_required_literally(name, app, module)
  for _, call in ipairs(dependencies.list_missing(app.files, name .. "/")) do
    if call.module == module then
      return true
    end
  end
  return false
end

---@class check.Verdict
---@field error string?
---@field violates_schema boolean?
---@field config table The settings, with values or placeholders instead of references.
---@field unchecked string[] A message for each placeholder.

--- Checks a bundle with this host's values for its references, and warns about the missing ones.
---@return check.Verdict
function check.judge(name, app)
  local config, unchecked =
    references.substitute(app.config, { read_file = check.read_reference, checks_defaults = true })
  local findings = lint_bundle(name, app, config, unchecked)
  local message = findings.error
  local uncertain_error = findings.uncertain_error
  if uncertain_error and not message then
    if is_required_literally(name, app, findings.missing_module) then
      message = uncertain_error
    else
      cli.note(
        "warning: the script fails without the values of its references: " .. uncertain_error
      )
    end
  end
  for _, reason in ipairs(unchecked) do
    cli.note(("warning: %s, so its value is a placeholder and is not checked"):format(reason))
  end
  return {
    error = message,
    violates_schema = findings.violates_schema,
    config = config,
    unchecked = unchecked,
  }
end

--- Like judge(), for src/cli/dev/app_settings.c.
---@param request { name: string, script: string, config: table }
function check.judge_script(request)
  local app = check.read_app(request.name, request.script)
  app.config = request.config
  return check.judge(request.name, app)
end

return check
