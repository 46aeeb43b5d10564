-- Examines many files with one process, where work.files needs a process for each operation. Tasks
-- that ask at about the same time share that process.
local access_file = require "moonkeeper.work.files"
local core = require "moonkeeper.core"
local task = require "moonkeeper.api.task"

local GATHER_MS = 5
-- One hung mount delays the whole survey, so its callers soon examine their own files instead.
local TIMEOUT_MS = 2000

---@class file_survey.Entry Without `is_missing` or `sha256`, the file could not be examined.
---@field is_exposed boolean? As for the operation of that name.
---@field is_missing boolean?
---@field sha256 string? Hash of the contents, in hexadecimal.
---@field stat { mode: string }? Result of that operation.
---@field inspect { uid: integer, gid: integer, owner: string, group: string }? Likewise.

---@class file_survey.Batch
---@field paths string[]
---@field done mk.TaskEvent
---@field entries file_survey.Entry[]? One for each path, after a success.

local gathering = {} ---@type table<string|false, file_survey.Batch> By user.

---@async
---@param user string?
---@param batch file_survey.Batch
local function run_batch(user, batch)
  core.sleep(GATHER_MS)
  gathering[user or false] = nil
  local input = core.msgpack.encode(batch.paths)
  local ok, entries =
    task.try(task.with_timeout, TIMEOUT_MS, access_file, user, "survey", "/", input)
  batch.entries = ok and entries or nil
  batch.done:set()
end

--- Returns an entry for each path. Returns nil if the survey has failed, or if the node can access
--- the files itself, which is faster.
---@async
---@param user string?
---@param paths string[] Absolute paths.
---@param needs_owner boolean True if the caller would use the operation "inspect".
---@return file_survey.Entry[]?
return function(user, paths, needs_owner)
  local needs_process = user or needs_owner or core.is_root()
  if core.info().simulated or not needs_process then
    return nil
  end
  local batch = gathering[user or false]
  if not batch then
    batch = { paths = {}, done = task.event() }
    gathering[user or false] = batch
    core.spawn_shared(run_batch, user, batch)
  end
  local first = #batch.paths + 1
  table.move(paths, 1, #paths, first, batch.paths)
  if not batch.done:wait(GATHER_MS + TIMEOUT_MS) or not batch.entries then
    return nil
  end
  return table.move(batch.entries, first, first + #paths - 1, 1, {})
end
