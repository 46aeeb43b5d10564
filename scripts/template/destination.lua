-- The destination of a template on this host, and the service that reads it. All functions raise errors.
--
-- The *undo file* records how far an update has come:
--
--   absent    The service uses the destination.
--   "mode="   The destination is untried. That line has the mode of the last good file, or none if there was
--             no file, and the rest is its text.
--   empty     The destination is the last good file again, but the service has yet to reload it.
local mk = require "moonkeeper"

local job = mk.unstable.job

local PRIVATE = { mode = "0600" }
local TAIL_BYTES, STOP_MS = 512, 1000
local UNWIND_MS = 2000 -- A canceled task is killed after 5 s, in which two commands may need STOP_MS.

local destination = {}

function destination.path(spec)
  return (spec.destination:gsub("{node}", { ["{node}"] = mk.info().id }))
end

--- Returns a string that is equal for the templates of one service.
function destination.service(spec)
  return table.concat(spec.reload or { spec.destination }, " ")
end

-- A sibling resolves relative includes like the destination, but matches neither * nor *.conf.
local function sibling(spec, suffix)
  return (destination.path(spec):gsub("[^/]+$", ".%0.mk-" .. suffix))
end

-- Calls a function of mk.fs as the template's user. Only a write treats a missing file as an error.
local function access(spec, operation, path, ...)
  local result, err =
    mk.task.with_timeout(spec.timeout_ms, job.access_file, spec.user, operation, path, ...)
  if not err or err.code == "not_found" and operation ~= "write" then
    return result
  end
  error(("cannot %s a file: %s"):format(operation, err.message), 0)
end

-- Runs the command "check" or "reload", if the template has it.
local function run(spec, command, path)
  if not spec[command] then
    return
  end
  local failure, err = mk.task.with_timeout(spec.timeout_ms, function()
    local process, spawn_err = job.spawn(
      { argv = spec[command], user = spec.user, name = command },
      { values = { file = path }, tail_bytes = TAIL_BYTES, stop_ms = STOP_MS }
    )
    if not process then
      return "failed: " .. mk.unstable.config.redact(command, spawn_err)
    end
    local status = assert(process:wait())
    if status.code == 0 then
      return nil
    end
    local output = (process:tail() or "no output"):gsub("%s+", " "):gsub(" $", "")
    return ("%s: %s"):format(
      job.describe_exit(status, process),
      mk.unstable.config.redact(command, output)
    )
  end)
  if err then
    failure = ("did not finish within timeout_ms (%d)"):format(spec.timeout_ms)
  end
  if failure then
    error(("the %s command %s"):format(command, failure), 0)
  end
end

--- Returns { text, undo }, the contents of the destination and of the undo file. Either can be nil.
function destination.read(spec)
  return {
    text = access(spec, "read", destination.path(spec)),
    undo = access(spec, "read", sibling(spec, "undo")),
  }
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
  if not spec.check then
    return
  end
  mk.task.scope(function()
    local path = sibling(spec, "new")
    mk.task.defer(function()
      pcall(access, spec, "remove", path)
    end)
    access(spec, "write", path, text, PRIVATE)
    run(spec, "check", path)
  end)
end

-- Returns the destination as { text, mode }, or an empty table for no file.
local function read_with_mode(spec)
  local info = access(spec, "stat", destination.path(spec))
  return info and { text = access(spec, "read", destination.path(spec)), mode = info.mode } or {}
end

local function find_last_good(spec, undo)
  local mode, text = (undo or ""):match "^mode=([0-7]*)\n(.*)"
  if not mode then
    return read_with_mode(spec)
  end
  return mode ~= "" and { text = text, mode = mode } or {}
end

local function replace(spec, text, mode)
  local path = destination.path(spec)
  if text then
    access(spec, "write", path, text, { mode = mode })
  else
    access(spec, "remove", path)
  end
end

local function install(spec, text, present)
  local undo_path, good = sibling(spec, "undo"), find_last_good(spec, present.undo)
  local has_reloaded = present.undo ~= nil -- An earlier update may have.
  local function reload()
    has_reloaded = true
    run(spec, "reload", destination.path(spec))
  end
  local function try_text()
    access(
      spec,
      "write",
      undo_path,
      ("mode=%s\n"):format(good.mode or "") .. (good.text or ""),
      PRIVATE
    )
    replace(spec, text, spec.mode or good.mode or "0644") -- The sandbox's umask would hide a new file.
    reload()
  end
  local function remove_undo()
    access(spec, "remove", undo_path)
  end
  -- A failed reload may have stopped the service, or applied a part of the text, so it is reloaded again.
  local function restore()
    local actual = read_with_mode(spec) -- The failure may be that the file cannot be replaced.
    if actual.text ~= good.text or actual.mode ~= good.mode then
      replace(spec, good.text, good.mode)
    end
    -- If the app is removed before a reload succeeds, the saved text would become outdated.
    access(spec, "write", undo_path, "", PRIVATE)
    if has_reloaded then
      reload()
    end
    remove_undo()
  end
  if text == good.text then
    return restore()
  end

  -- If the app is being removed, no later update will take the last step.
  local last_step = restore
  mk.task.defer(function()
    if not last_step then
      return
    end
    mk.unstable.task.wait_children() -- The interrupted write or reload must not take effect afterward.
    pcall(mk.task.with_timeout, UNWIND_MS, last_step)
  end)
  local ok, err = mk.task.try(try_text)
  if ok then
    last_step = remove_undo
  end
  local is_finished, last_err = mk.task.try(last_step) -- If this fails, the next update finds the undo file.
  last_step = nil
  if not ok or not is_finished then
    error(err or last_err, 0)
  end
end

local installers = {} -- latest task by service

--- Makes the service use the text, or no file if the text is nil. On failure, restores the last good file.
---@param present table Result of read().
function destination.install(spec, text, present)
  -- A reload reads all files of the service, so it can judge only one new file at a time.
  local service = destination.service(spec)
  mk.task.scope(function()
    while installers[service] and not installers[service]:is_done() do
      installers[service]:wait()
    end
    installers[service] = mk.task.spawn(install, spec, text, present)
  end)
end

return destination
