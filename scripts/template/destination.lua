-- The destination of a template on this host, and the service that reads it. All functions raise errors.
--
-- The *undo file* exists from before the destination changes until a reload has succeeded, and holds the last
-- contents that the service accepted. Without it, the service is known to use the destination.
local mk = require "moonkeeper"

local job = mk.unstable.job

local PRIVATE = { mode = "0600" }
local TAIL_BYTES, STOP_MS = 512, 1000
local ABSENT = "moonkeeper: the file did not exist\n" -- contents of the undo file of a first installation

local destination = {}

function destination.path(spec) return (spec.destination:gsub("{node}", { ["{node}"] = mk.info().id })) end

--- Returns a string that is equal for the templates of one service.
function destination.service(spec) return table.concat(spec.reload or { spec.destination }, " ") end

-- A sibling resolves relative includes like the destination, but matches neither * nor *.conf.
local function sibling(spec, suffix) return (destination.path(spec):gsub("[^/]+$", ".%0.mk-" .. suffix)) end

-- Calls a function of mk.fs as the template's user. Only a write treats a missing file as an error.
local function access(spec, operation, path, ...)
  local result, err = mk.task.with_timeout(spec.timeout_ms, job.access_file, spec.user, operation, path, ...)
  if not err or err.code == "not_found" and operation ~= "write" then return result end
  error(("cannot %s a file: %s"):format(operation, err.message), 0)
end

-- Runs the command "check" or "reload", if the template has it.
local function run(spec, command, path)
  if not spec[command] then return end
  local failure, err = mk.task.with_timeout(spec.timeout_ms, function()
    local process, spawn_err = job.spawn({ argv = spec[command], user = spec.user, name = command },
      { values = { file = path }, tail_bytes = TAIL_BYTES, stop_ms = STOP_MS })
    if not process then return "failed: " .. mk.unstable.config.redact(command, spawn_err) end
    local status = assert(process:wait())
    if status.code == 0 then return nil end
    local output = (process:tail() or "no output"):gsub("%s+", " "):gsub(" $", "")
    return ("%s: %s"):format(job.describe_exit(status, process), mk.unstable.config.redact(command, output))
  end)
  if err then failure = ("did not finish within timeout_ms (%d)"):format(spec.timeout_ms) end
  if failure then error(("the %s command %s"):format(command, failure), 0) end
end

--- Returns { text, undo }, the contents of the destination and of the undo file. Either can be nil.
function destination.read(spec)
  return { text = access(spec, "read", destination.path(spec)),
    undo = access(spec, "read", sibling(spec, "undo")) }
end

--- Corrects the mode of a destination that already has the given text.
function destination.apply_mode(spec, text)
  local info = spec.mode and access(spec, "stat", destination.path(spec))
  if info and tonumber(info.mode, 8) ~= tonumber(spec.mode, 8) then
    access(spec, "write", destination.path(spec), text, { mode = spec.mode })
  end
end

--- Raises an error if the check command rejects the text.
function destination.check(spec, text)
  if not spec.check then return end
  mk.task.scope(function()
    local path = sibling(spec, "new")
    mk.task.defer(function() pcall(access, spec, "remove", path) end)
    access(spec, "write", path, text, PRIVATE)
    run(spec, "check", path)
  end)
end

local function replace(spec, text, mode)
  local path = destination.path(spec)
  if text then access(spec, "write", path, text, { mode = mode }) else access(spec, "remove", path) end
end

local function install(spec, text, present)
  local undo_path, undo = sibling(spec, "undo"), present.undo or present.text or ABSENT
  if not present.undo then access(spec, "write", undo_path, undo, PRIVATE) end
  local mode = spec.mode
  if not mode and not present.text then mode = "0644" end -- The sandbox's umask would hide a new file.
  local has_reloaded = present.undo ~= nil -- An earlier update may have.
  local function reload()
    has_reloaded = true
    run(spec, "reload", destination.path(spec))
  end
  -- A failed reload may have stopped the service, or applied a part of the text, so it is reloaded again.
  local function restore()
    replace(spec, undo ~= ABSENT and undo, mode)
    if has_reloaded then reload() end
    access(spec, "remove", undo_path)
  end
  -- If the app is being removed, no later update will finish this one.
  local is_interrupted = true
  mk.task.defer(function() if is_interrupted then pcall(restore) end end)
  local ok, err = mk.task.try(replace, spec, text, mode)
  if ok then ok, err = mk.task.try(reload) end
  -- If this fails too, the undo file remains, and the next update tries again.
  if not ok and (text or ABSENT) ~= undo then mk.task.try(restore) end
  is_interrupted = false
  if not ok then error(err, 0) end
  access(spec, "remove", undo_path)
end

local installers = {} -- latest task by service

--- Makes the service use the text, or no file if the text is nil. On failure, restores the last good file.
---@param present table Result of read().
function destination.install(spec, text, present)
  -- A reload reads all files of the service, so it can judge only one new file at a time.
  local service = destination.service(spec)
  mk.task.scope(function()
    while installers[service] and not installers[service]:is_done() do installers[service]:wait() end
    installers[service] = mk.task.spawn(install, spec, text, present)
  end)
end

return destination
