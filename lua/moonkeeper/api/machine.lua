-- mk.machine: user-defined replicated state machines.
--
-- load() succeeds once the installed version is compatible with the app's source and has migrated
-- its data. If the app can no longer use the state machine afterward, it has a health problem.
local core = require "moonkeeper.core"
local names = require "moonkeeper.util.names"
local options = require "moonkeeper.util.options"
local raft = require "moonkeeper.api.raft"
local request_timeout = require "moonkeeper.api.lease.request_timeout"
local task = require "moonkeeper.api.task"

local NO_ARGS <const> = nil

local POLL_MS = 100
local RETRY_MS = 1000
local WATCH_MS = 600000
local REMEDY = "Deploy a version of the app that matches the installed state machine, or load a higher "
  .. "version of the state machine that supports this app"

local Machine = {}
Machine.__index = Machine
Machine.__name = "machine"

function Machine:propose(cmd, args, opts)
  if type(cmd) ~= "string" then
    error("propose(cmd, args, opts): cmd must be a string", 2)
  end
  names.check_options(opts, options.propose, 2)
  return raft.propose(self.name, cmd, args, opts)
end

function Machine:query(name, args, opts)
  if type(name) ~= "string" then
    error("query(name, args, opts): name must be a string", 2)
  end
  names.check_options(opts, options.query, 2)
  return raft.query(self.name, name, args, opts)
end

-- Returns the status of an installed state machine (src/machine/inspect.h), or nil and an error.
local function fetch_status(name, args, opts)
  opts = opts or {}
  opts.read = "local" -- The node has applied the entry that installed it.
  return raft.query(name, "mk.status", args, opts)
end

-- Returns a `conflict` error if the app, which was written for `source`, cannot use the installed
-- version. Returns any other error if the query fails, and otherwise nil.
local function check_compatible(name, source)
  local status, err = fetch_status(name, { source = source })
  if not status or not status.incompatibility then
    return err
  end
  return core.error(
    "conflict",
    ("the app cannot use the newer version %d of state machine %s, which %s"):format(
      status.version,
      name,
      status.incompatibility
    )
  )
end

-- Waits until the state machine has migrated its data. Returns an error if it fails to do so.
local function await_migration(name, timeout_ms)
  local deadline_ms
  if timeout_ms then
    deadline_ms = core.now_ms() + timeout_ms
  end
  while true do
    local status, err = fetch_status(name)
    if not status or status.state == "ready" then
      return err
    end
    if type(status.error) == "string" then
      return core.error(
        "rejected",
        ("state machine %s cannot migrate its data: %s"):format(name, status.error)
      )
    end
    if deadline_ms and core.now_ms() >= deadline_ms then
      return core.error("timeout", ("state machine %s is still %s"):format(name, status.state))
    end
    task.sleep(POLL_MS)
  end
end

-- The source that this app has last loaded, by state machine name.
local sources = {}

-- Reports a health problem while the app cannot use a state machine. Another version of the app can
-- upgrade the state machine and then be rolled back, in which case this one never loads it again.
local function monitor(name, version)
  local key = "machine " .. name
  while true do
    -- This query blocks for up to WATCH_MS while the installed version equals `version`.
    local status, err =
      fetch_status(name, NO_ARGS, { changed_from = version, timeout_ms = WATCH_MS })
    if status then
      err = check_compatible(name, sources[name])
    end
    if not err then
      core.health.clear(key)
      version = status.version
    elseif err.code == "conflict" then
      core.health.report(key, { cause = err.message, remedy = REMEDY })
      version = status.version
    elseif err.code == "not_found" then
      core.health.report(key, {
        cause = ("state machine %s has been removed"):format(name),
        remedy = "Remove the app, or restart it to install an empty state machine",
      })
      version = 0 -- Accept any version that is installed next.
    end
    if err then
      task.sleep(RETRY_MS)
    end
  end
end

-- Installs a state machine on all nodes through the log. Loading is idempotent, so every node's
-- script can call this function.
local function load_machine(file, opts)
  if type(file) ~= "string" then
    error("load(file, opts): file must be a string", 2)
  end
  names.check_options(opts, { timeout_ms = "number" }, 2)
  opts = opts or {}
  local source, err = core.read_relative_file(file)
  if not source then
    return nil, err
  end
  local loaded, load_err = core.request("load", source, request_timeout.apply(opts))
  if not loaded then
    if load_err.code == "conflict" then
      -- No retry can succeed, and the script may discard the error. `moonkeeper dev` reacts to this
      -- line.
      core.log("warn", "cannot load a state machine", { file = file, err = load_err.message })
    end
    return nil, load_err
  end
  err = check_compatible(loaded.name, source)
  if err then
    return nil, err
  end
  err = await_migration(loaded.name, opts.timeout_ms)
  if err then
    return nil, err
  end
  if not sources[loaded.name] then
    core.spawn_shared(monitor, loaded.name, loaded.version)
  end
  sources[loaded.name] = source
  return setmetatable({ name = loaded.name, version = loaded.version }, Machine)
end

return { load = load_machine }
