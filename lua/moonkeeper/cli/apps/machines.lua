-- Compares the state machines in a version of an app with those that are installed.
local cli = require "moonkeeper.cli"
local names = require "moonkeeper.names"

local machines = {}

local function note_if_newer(app_version, source)
  local _, name, version = cli.lint_machine(source)
  local status = name and cli.request_machine("query", name, "mk.status", { source = source })
  if not status or status.version <= version then return end
  cli.note(("warning: state machine %s remains at version %d, because an upgrade cannot be rolled back")
    :format(name, status.version))
  cli.note(("  version %d of the app was written for version %d of the state machine")
    :format(app_version, version))
  if status.incompatibility then
    cli.note(("  the app cannot use the installed version, which %s"):format(status.incompatibility))
  end
end

--- Warns about each state machine that is newer than the source in this version of an app. Prints nothing
--- if the cluster is unavailable.
function machines.note_newer(version)
  local encoded = version and cli.request_machine("query", "mk.apps", "bundle", { id = version.id })
  for path, source in pairs(encoded and cli.from_msgpack(encoded).files or {}) do
    if path:find "%.sm%.lua$" then note_if_newer(version.version, source) end
  end
end

--- Exits if a state machine among an app's files differs from the installed source of the same version.
function machines.check_versions(files)
  for _, path in ipairs(names.sorted_keys(files)) do
    if path:find "%.sm%.lua$" then
      local _, name, version, hash = cli.lint_machine(files[path])
      local installed = cli.find_named(cli.call "machines", name)
      if installed and installed.version == version and installed.hash ~= hash then
        cli.fail("rejected", ("%s: version %d of state machine %s is already installed with different source")
          :format(path, version, name), "incrementing the version")
      end
    end
  end
end

return machines
