-- Saves the trace (src/script/debug/trace.h), so that it outlives the node's process.
--
-- A journal consists of the files .mk-trace/JOURNAL.PART. It begins with a copy of the whole trace,
-- and new records are appended once per second without syncing. When it has doubled in size, a new
-- journal is written and the old one is deleted, starting with part 1. The oldest journal that has
-- a part 1 is thus the valid one. Each file is a sequence of pages with their checksums. A page is
-- a batch of encoded records.
--
-- Purging an app also takes a new journal, because files are only appended to.
local backoff = require "moonkeeper.util.backoff"
local core = require "moonkeeper.core"
local crypto = require "moonkeeper.api.crypto"
local host = require "moonkeeper.apps.host"
local task = require "moonkeeper.api.task"

local DIR = ".mk-trace"
local FRAME = "<s4s1" -- format of a page and its checksum, for string.pack
local PART_BYTES = 1 << 20
local PAGES_MAX = 256 -- per save, in case records arrive faster than the disk accepts them
local SAVE_MS = 1000
local RETRY_MIN_MS = 10000
local RETRY_MAX_MS = 300000
local BYTES_PER_MS = 256 -- average rate of writing, because the disk also serves the Raft log
local OUTCOME = 3 -- position of the outcome in a record, which is an array

---@class saved_trace.Journal
---@field number integer
---@field after integer The cursor of host.read_trace() up to which the journal has the records.
---@field bytes integer Size of all parts.
---@field bytes_max integer? Size at which it is replaced. Nil until the initial copy is complete.

local valid_number = 0 -- number of the valid journal, or 0 if there is none
local current ---@type saved_trace.Journal? Nil if the next save must begin a new journal.
local next_save_ms = 0 -- earliest time that BYTES_PER_MS allows
-- The files have records of a purged app while these two counters differ.
local purges = 0
local saved_purges = 0
local loaded = task.event()
local stopping = task.event()
local idle = task.event() -- set while a shutdown has no save to wait for

local function path_of(number, part)
  return ("%s/%010d.%04d"):format(DIR, number, part)
end

local function list_files()
  local names, err = core.fs.list(DIR)
  if err and err.code ~= "not_found" then
    error(err, 0)
  end
  return names or {}
end

local function delete_other_journals()
  for _, name in ipairs(list_files()) do
    if tonumber(name:match "^%d*") ~= valid_number then
      assert(core.discard_file(DIR .. "/" .. name))
    end
  end
end

-- Restores the pages of a file up to any damage, and returns the last page restored so far.
local function load_part(path, last_page)
  local data = assert(core.fs.read(path))
  local position = 1
  while position <= #data do
    local ok, page, checksum, following = pcall(string.unpack, FRAME, data, position)
    if not ok or checksum ~= crypto.hash("sha256", page) or not host.restore_trace(page) then
      core.log("warn", "skipped a damaged part of the saved trace", { file = path })
      break
    end
    position = following
    last_page = page
    task.checkpoint()
  end
  return last_page
end

-- The last page lists the actions that were still in progress. The process has ended without saving
-- their outcomes, so they are restored as "unknown".
local function restore_pending(last_page)
  local page = {}
  if last_page then
    page = assert(core.msgpack.decode(last_page))
  end
  local pending = page.pending or core.array {}
  for _, record in ipairs(pending) do
    record[OUTCOME] = "unknown"
  end
  host.restore_trace(core.msgpack.encode { records = pending, discarded = core.array {} })
end

-- Restores the valid journal, and sets `valid_number`. The names are listed in order, so the oldest
-- journal comes first, and each journal starts with its lowest part.
local function load()
  local last_page
  for _, name in ipairs(list_files()) do
    local number = tonumber(name:match "^%d*")
    if valid_number == 0 and name:find "^%d+%.0001$" then
      valid_number = number
    end
    if number == valid_number then
      last_page = load_part(DIR .. "/" .. name, last_page)
    end
  end
  restore_pending(last_page)
end

-- Appends the records that a journal lacks. Raises an error on failure.
local function append(journal)
  for _ = 1, PAGES_MAX do
    local page, after, has_more = host.read_trace(journal.after)
    local frame = FRAME:pack(page, crypto.hash("sha256", page))
    local part = journal.bytes // PART_BYTES + 1
    assert(core.append_file(path_of(journal.number, part), frame))
    journal.after = after
    journal.bytes = journal.bytes + #frame
    -- Each write postpones the next save, by about 4 s for 1 MiB.
    next_save_ms = math.max(next_save_ms, core.now_ms()) + #frame // BYTES_PER_MS
    if not has_more then
      return
    end
  end
end

-- Appends to the current journal, or replaces it if it is too large or has records of a purged app.
local function save()
  local purges_at_start = purges -- A purge during the save needs another journal.
  if current and current.bytes < current.bytes_max and saved_purges == purges then
    return append(current)
  end
  delete_other_journals() -- An earlier attempt may have left a partial copy.
  current = { number = valid_number + 1, after = 0, bytes = 0 }
  append(current)
  valid_number = current.number
  current.bytes_max = 2 * current.bytes + PART_BYTES
  delete_other_journals()
  saved_purges = purges_at_start
end

local function save_with_retries()
  local failures = 0
  while true do
    local ok, err = pcall(save)
    host.set_problem(
      "history_not_saved",
      "trace",
      err and "cannot save the trace: " .. tostring(err)
    )
    if ok then
      return
    end
    current = nil -- Its last page may be incomplete.
    pcall(delete_other_journals) -- A partial copy must not keep the disk full.
    idle:set() -- A shutdown does not wait for the retry.
    failures = failures + 1
    core.sleep(backoff.delay_ms(RETRY_MIN_MS, RETRY_MAX_MS, failures))
  end
end

core.spawn_work(function()
  local ok, err = pcall(load)
  if not ok then
    core.log("warn", "cannot read the saved trace; replacing it", { err = tostring(err) })
  end
  loaded:set()
  while true do
    idle:set()
    if saved_purges == purges then -- A purge needs a save even without new records.
      host.wait_trace()
    end
    idle:clear()
    -- The delay lets records accumulate, and a shutdown cuts it short.
    stopping:wait(math.max(SAVE_MS, next_save_ms - core.now_ms()))
    save_with_retries()
  end
end)

core.on("shutdown", function()
  stopping:set()
  idle:wait(SAVE_MS)
end, { name = "trace" })

local saved_trace = {}

--- Deletes the records of a purged app. Returns true if the files no longer have them.
function saved_trace.discard(name)
  loaded:wait()
  if host.discard_trace(name) then
    purges = purges + 1
  end
  return saved_purges == purges
end

return saved_trace
