-- Reads and writes the files of the app manager on which a guarantee depends.
--
-- Each file has a checksum and a second copy on disk (moonkeeper.work.checked_file). Its data also
-- stays in memory. An hourly scrub compares both copies with that data, and writes them again if
-- one is damaged.
local checked_file = require "moonkeeper.work.checked_file"
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local names = require "moonkeeper.util.names"
local task = require "moonkeeper.api.task"

local SCRUB_MS = 3600000
local WARNING_MS = 24 * 3600000 -- time for which a repair is reported

local kept_files = {}

---@class kept_files.File
---@field path string
---@field data string? The data that was last read or written successfully, or nil if there is no file.
---@field is_uncertain boolean? True if a later write has failed or was canceled, so the disk may differ.
---@field damaged string? Path of a damaged copy that has yet to be replaced.
---@field repaired_ms integer? Time of the last repair.
---@field unlocked table Event that is set while no task uses the file. Closing the record sets it.
local File = {
  __close = function(file)
    file.unlocked:set()
  end,
}

local files = {} ---@type table<string, kept_files.File> By path.

local function nil_if_empty(data)
  if data == "" then
    return nil
  end
  return data
end

-- Waits for exclusive access to a file, which lasts until the returned record is closed.
local function lock(path)
  if not files[path] then
    -- A new event is not set, so the record starts out locked.
    files[path] = setmetatable({ path = path, unlocked = task.event() }, File)
  else
    while not files[path].unlocked.is_set do
      files[path].unlocked:wait()
    end
    files[path].unlocked:clear()
  end
  return files[path]
end

-- Reports the outcome of a write that was to replace a damaged copy. A success clears
-- `file.damaged`.
local function report_repair(file, err)
  local name = "files/" .. file.damaged
  host.set_problem("storage_damaged", file.path, err and ("cannot repair %s: %s"):format(name, err))
  if err then
    return
  end
  file.damaged = nil
  file.repaired_ms = core.now_ms()
  host.set_problem("storage_repaired", file.path, "repaired a damaged file: " .. name)
end

-- Writes both copies of a locked file, or removes them if data is nil.
local function store(file, data)
  file.is_uncertain = true
  local ok, err
  if data then
    ok, err = checked_file.write(file.path, data, file.data)
  else
    ok, err = checked_file.remove(file.path)
  end
  if ok then
    file.data = data
    file.is_uncertain = false
  end
  if file.damaged then
    report_repair(file, err)
  end
  return ok, err
end

--- Reads a file, and repairs it if necessary. Returns the results of decode(), or nil and an error
--- of checked_file.read().
---@param decode fun(data: string): any, any Returns nil and an error if the data is unusable.
function kept_files.read(path, decode)
  local file <close> = lock(path)
  -- `stale` is the path of a copy that must be written again. That is no damage if a crash can
  -- explain it.
  local data, err, stale, is_damage = checked_file.read(path)
  if not data then
    return nil, err
  end
  local value, decode_err = decode(data)
  if not value then
    return nil, decode_err -- Such data must not get a valid checksum.
  end
  file.data = nil_if_empty(data)
  file.damaged = is_damage and stale or nil
  if stale then
    store(file, file.data)
  end
  return value
end

--- Replaces a file durably, or removes it if the data is empty. Returns true, or nil and an error.
function kept_files.write(path, data)
  local file <close> = lock(path)
  return store(file, nil_if_empty(data))
end

-- Verifies a file, and ends the warning of an old repair. Returns true if the file has been
-- repaired, false if it needed no repair, or nil and an error.
local function scrub_file(path)
  local file <close> = lock(path)
  if file.repaired_ms and core.now_ms() - file.repaired_ms >= WARNING_MS then
    host.set_problem("storage_repaired", path, nil)
  end
  if file.data and not file.is_uncertain then
    local data, err, stale = checked_file.read(path)
    if err and err.code == "busy" then
      return nil, err
    end
    if stale or data ~= file.data then
      file.damaged = stale or path
    end
  end
  if not file.damaged then
    return false
  end
  return store(file, file.data)
end

-- Scrubs all files. Returns { repaired }, a list of paths, or nil and the last error.
local function scrub()
  local repaired = core.array {}
  local failure
  for _, path in ipairs(names.sorted_keys(files)) do
    local is_repaired, err = scrub_file(path)
    if is_repaired then
      repaired[#repaired + 1] = path
    end
    if err then
      failure = core.error("io", ("files/%s: %s"):format(path, err))
    end
  end
  if failure then
    return nil, failure
  end
  return { repaired = repaired }
end

--- Starts the periodic scrub, and serves the RPC method app_scrub.
function kept_files.start()
  core.handle(host.INSPECT_PREFIX .. "app_scrub", scrub)
  core.spawn_work(function()
    while true do
      core.sleep(SCRUB_MS)
      scrub()
    end
  end)
end

return kept_files
