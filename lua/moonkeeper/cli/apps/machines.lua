-- Compares the state machines in a version of an app with the installed ones. A state machine is
-- never downgraded, so the two can differ, for example after a rollback. A difference that a
-- deployment would not remove is called drift.
--
-- `files` maps the paths of an app's files to their text.
local cli = require "moonkeeper.cli"
local mk = require "moonkeeper"
local names = require "moonkeeper.util.names"

local REMEDY = "To correct or undo the upgrade, deploy the state machine as version %d"
-- The bundled state machines that a cluster lacks until they are first needed.
local INSTALLED_ON_USE = { ["mk.apps"] = true, ["mk.jobs"] = true, ["mk.users"] = true }

local machines = {}

local function is_machine_file(path)
  return path:find "%.sm%.lua$" ~= nil
end

-- Warns if a newer version of the state machine in `source` is installed. `app_version` is the
-- number of the app's version that contains the source.
local function note_if_newer(app_version, source)
  local _, name, version = cli.lint_machine(source)
  local status = name and cli.request_machine("query", name, "mk.status", { source = source })
  if not status or status.version <= version then
    return
  end
  cli.note(
    ("warning: state machine %s remains at version %d, because an upgrade cannot be rolled back"):format(
      name,
      status.version
    )
  )
  cli.note(
    ("  version %d of the app was written for version %d of the state machine"):format(
      app_version,
      version
    )
  )
  if status.incompatibility then
    cli.note(
      ("  the app cannot use the installed version, which %s"):format(status.incompatibility)
    )
  end
  cli.note("  " .. REMEDY:format(status.version + 1))
end

--- Warns about each state machine that is newer than the source in this version of an app. Prints
--- nothing if the cluster is unavailable.
---@param version table? A version record of mk.apps.
function machines.note_newer(version)
  if not version then
    return
  end
  local encoded = cli.request_machine("query", "mk.apps", "bundle", { id = version.id })
  if not encoded then
    return
  end
  for path, source in pairs(cli.from_msgpack(encoded).files or {}) do
    if is_machine_file(path) then
      note_if_newer(version.version, source)
    end
  end
end

--- Warns if a user's state machine has a name that COMPATIBILITY.md reserves.
function machines.note_reserved_name(path, name)
  if name and name:find "^mk%." and not INSTALLED_ON_USE[name] then
    cli.note(
      ('warning: %s: the prefix "mk." is reserved for moonkeeper; choose another name'):format(path)
    )
  end
end

--- Calls note_reserved_name() for each state machine of an app.
function machines.note_reserved_names(files)
  for _, path in ipairs(names.sorted_keys(files)) do
    if is_machine_file(path) then
      local _, name = cli.lint_machine(files[path])
      machines.note_reserved_name(path, name)
    end
  end
end

--- Warns about the state machines that remain installed after the first version of an app has
--- failed its trial.
function machines.note_installed(files)
  for _, path in ipairs(names.sorted_keys(files)) do
    local _, name, version
    if is_machine_file(path) then
      _, name, version = cli.lint_machine(files[path])
    end
    local status = name and cli.request_machine("query", name, "mk.status")
    if status and status.version == version then
      cli.note(
        ("warning: state machine %s remains at version %d, because it cannot be rolled back"):format(
          name,
          version
        )
      )
      cli.note(("  to correct it, deploy the state machine as version %d"):format(version + 1))
    end
  end
end

-- Returns { name, source? } for the state machines that are installed or among the app's files.
local function list_known(files)
  local known = {}
  for i, machine in ipairs(cli.call "machines") do
    known[i] = { name = machine.name }
  end
  for path, source in pairs(files) do
    if is_machine_file(path) then
      local _, name = cli.lint_machine(source)
      table.insert(known, { name = name, source = source })
    end
  end
  return known
end

-- Returns false only if a state machine from list_known() is known to lack the command. If the node
-- does not tell, the command may exist, so that no false warning results.
local function may_have_command(machine, command)
  if machine.source then
    return cli.machine_has_command(machine.source, command)
  end
  local status = cli.request_machine("query", machine.name, "mk.status", { command = command })
  return not status or status.has_command ~= false
end

-- Returns the reason why a filter matches no command, or nil.
local function find_mismatch(filter, known)
  local has_machine = false
  for _, machine in ipairs(known) do
    if filter.machine == "" or filter.machine == machine.name then
      if filter.cmd == "" or may_have_command(machine, filter.cmd) then
        return nil
      end
      has_machine = true
    end
  end
  if filter.machine == "" then
    return ('no state machine has the command "%s"'):format(filter.cmd)
  end
  if has_machine then
    return ('state machine %s has no command "%s"'):format(filter.machine, filter.cmd)
  end
  if INSTALLED_ON_USE[filter.machine] then
    return nil
  end
  return ('there is no state machine "%s"'):format(filter.machine)
end

--- Warns about each commit hook whose filter names no existing command. That is not an error,
--- because the state machine may be installed or upgraded later.
---@param filters table[] { machine, cmd, file, line }, where "" matches anything. May contain duplicates.
function machines.note_unmatched_filters(filters, files)
  if not filters[1] then
    return
  end
  local known = list_known(files)
  local is_checked = {}
  for _, filter in ipairs(filters) do
    local key = table.concat({ filter.file, filter.line, filter.machine, filter.cmd }, "\0")
    local reason = not is_checked[key] and find_mismatch(filter, known)
    is_checked[key] = true
    if reason then
      cli.note(
        ("warning: %s:%d: the commit hook matches nothing: %s; check its options machine and cmd"):format(
          filter.file,
          filter.line,
          reason
        )
      )
    end
  end
end

-- Returns true if the source has this hash with either kind of line end.
local function has_same_lines(source, hash)
  for _, line_end in ipairs { "\n", "\r\n" } do
    local _, _, _, converted_hash = cli.lint_machine((source:gsub("\r?\n", line_end)))
    if converted_hash == hash then
      return true
    end
  end
  return false
end

local function fail_changed_source(path, source, installed)
  local format = "%s: version %d of state machine %s is already installed with different source"
  local hint = "Increment the version of the state machine"
  if has_same_lines(source, installed.hash) then
    hint = "Only the line ends differ. Convert them between CRLF and LF"
  end
  cli.fail("rejected", format:format(path, installed.version, installed.name), hint)
end

--- Compares an app's files with the installed state machines. Returns two lists: { name, from, to }
--- for each upgrade that a deployment would make, and { name, path, version, installed? } for each
--- difference that it would leave. Exits if a file differs from the installed source of the same
--- version.
---@param is_current boolean The app already runs these files, so a deployment would not load them again.
function machines.compare(files, is_current)
  local upgrades = mk.array {}
  local drift = mk.array {}
  for _, path in ipairs(names.sorted_keys(files)) do
    if is_machine_file(path) then
      local _, name, version, hash = cli.lint_machine(files[path])
      local installed = cli.find_named(cli.call "machines", name)
      if installed and installed.version == version and installed.hash ~= hash then
        fail_changed_source(path, files[path], installed)
      end
      local installed_version = installed and installed.version
      local is_newer = installed and installed.version > version
      local stays_different = is_current and installed_version ~= version
      if is_newer or stays_different then
        table.insert(
          drift,
          { name = name, path = path, version = version, installed = installed_version }
        )
      elseif installed and installed.version < version then
        table.insert(upgrades, { name = name, from = installed.version, to = version })
      end
    end
  end
  return upgrades, drift
end

--- Prints a difference that a deployment would leave, and its remedy.
function machines.print_drift(drift)
  cli.printf(
    "%s has version %d of state machine %s, but the cluster %s.",
    drift.path,
    drift.version,
    drift.name,
    drift.installed and "runs version " .. drift.installed or "does not have it"
  )
  if (drift.installed or 0) > drift.version then
    cli.printf("  A deployment would not change that. %s.", REMEDY:format(drift.installed + 1))
  else
    cli.printf "  A deployment would not change that; restart the app if it should load the file."
  end
end

--- Prints the consequences of an upgrade.
function machines.print_upgrade(upgrade)
  cli.printf(
    "It would upgrade state machine %s from version %d to %d, which cannot be rolled back.",
    upgrade.name,
    upgrade.from,
    upgrade.to
  )
  cli.printf("  Test it first with moonkeeper test. %s.", REMEDY:format(upgrade.to + 1))
end

return machines
