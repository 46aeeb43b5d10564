-- Keeps the output of a queue's attempts in private files on the executing node, and serves it to
-- the RPC method job_output.
--
--   .mk-output/QUEUE/TOKEN-KIND-ID.OFFSET        a part of the output, which starts at this byte
--                                                offset
--   .mk-output/QUEUE/TOKEN-KIND-ID.SIZE.failed   empty; the attempt has ended without success
--   .mk-output/QUEUE.app                         name of the deployed app; see
--                                                apps/manager/job_output.lua
--
-- QUEUE, KIND and ID are hashes. Whatever is deleted or cannot be written leaves a gap between the
-- offsets, which the reader reports. One task performs all writes, so no attempt depends on the
-- disk.
--
-- TOKEN is the log index at which the attempt was claimed, and TOKEN-KIND-ID is the attempt's name.
--
-- An attempt writes to its *log*, which adds chunks to the *backlog* in memory. The writing task
-- appends them to the parts. A quick success with little output needs no file, because its
-- replicated result has it all.
--
-- This backlog is unrelated to a subscription's backlog. Files are deleted in two ways: an eviction
-- enforces the limits on their size and number, and a sweep follows a purge, the command by which
-- an operator deletes runs.
local core = require "moonkeeper.core"
local crypto = require "moonkeeper.api.crypto"
local names = require "moonkeeper.util.names"
local retry_while_busy = require "moonkeeper.util.retry_while_busy"
local task = require "moonkeeper.api.task"

local PART_BYTES = 128 << 10 -- size at which a part is full
local PARTS_MAX = 32 -- An attempt keeps its first part and the latest ones.
local FILES_MAX = 8192 -- below the limit of fs.list
local BACKLOG_BYTES_MAX = 2 << 20 -- output of all attempts that waits for the disk
-- size of the backlog below which waiting programs continue
local RESUME_BYTES = BACKLOG_BYTES_MAX // 2
-- its limit for a program that has used up PATIENCE_MS
local FLOOD_BYTES_MAX = BACKLOG_BYTES_MAX // 4
local EVICTION_THRESHOLD = 1 -- fraction of the limits above which files are evicted
local EVICTION_TARGET = 0.9 -- fraction of the limits that remains in use after an eviction
local CHUNK_OVERHEAD_BYTES = 512 -- memory for the tables of a chunk
local MERGE_BYTES = 8 << 10 -- size up to which a waiting chunk absorbs the next
local PATIENCE_MS = 1000 -- total time for which a full backlog may delay one program
local HOLD_MS = 1000 -- time for which short output stays in memory, in case it needs no file
local PROBE_MS = 10000 -- interval for checking whether a disk that has failed works again
-- minimum interval between sweeps, because a large purge consists of many commands
local SWEEP_MS = 1000
local FLUSH_MS = 3000 -- time to write the backlog when the node or the app stops
local FAILED = ".failed"

local output = { FLUSH_MS = FLUSH_MS }

local function digest(text)
  return ("%016x"):format((">i8"):unpack(crypto.hash("sha256", text)))
end

-- Returns the name of an attempt. It begins with the token, so names sort by age.
local function format_name(run)
  return ("%016x-%s-%s"):format(run.token, digest(run.kind), digest(run.id))
end

function output.topic(queue)
  return "moonkeeper.output." .. digest(queue)
end

-- ---- files --------------------------------------------------------------------------------------

---@class queue.Part One file.
---@field offset integer
---@field size integer
---@field suffix string FAILED or "".

---@class queue.Chunk An element of the backlog: either output or a request for a sweep.
---@field data string
---@field name string? Name of the attempt.
---@field offset integer?
---@field suffix string?
---@field is_sealed boolean? Set once the chunk is being written, after which `data` must not grow.
---@field sweep queue.Sweep? The request, in which case `data` is empty.

---@class queue.Sweep Selects the attempts that a sweep deletes.
---@field token_max integer? Later attempts are kept.
---@field retained table<string, true> The hashed IDs of the runs whose attempts are kept.

--- The files and the backlog of one queue.
---@class queue.OutputArchive
---@field queue queue.Queue
---@field dir string
---@field parts table<string, queue.Part[]> By attempt name, its files in order.
---@field is_loaded boolean? Whether `parts` includes the files that existed at the start.
---@field used_bytes integer Total size of the files.
---@field file_count integer
---@field backlog table<integer, queue.Chunk> Chunks to write, at the indexes from `first` to `last`.
---@field first integer
---@field last integer
---@field backlog_bytes integer
---@field has_work mk.TaskEvent Wakes the writing task.
---@field progress mk.TaskEvent Set when that task has made room in the backlog or finished its work.
---@field has_stopped boolean? Whether that task has been canceled.
---@field running table<string, queue.Log> By attempt name, the open logs that have output.
---@field purges table<string, integer> By kind, the log index of its latest purge.
---@field is_reading boolean? Whether a file is being read for a client.
---@field problem_key string Key of the health problem that reports lost output.
---@field has_problem boolean
local Archive = {}
Archive.__index = Archive

function Archive:path(name, part)
  return ("%s/%s.%d%s"):format(self.dir, name, part.offset, part.suffix)
end

-- Returns true if the files exceed this fraction of either limit.
function Archive:exceeds(fraction)
  return self.used_bytes > fraction * self.queue.options.output_bytes
    or self.file_count > fraction * FILES_MAX
end

function Archive:add_part(name, part)
  self.parts[name] = self.parts[name] or {}
  table.insert(self.parts[name], part)
  self.used_bytes = self.used_bytes + part.size
  self.file_count = self.file_count + 1
end

function Archive:remove_part(name, index)
  local part = table.remove(self.parts[name], index)
  if not self.parts[name][1] then
    self.parts[name] = nil
  end
  self.used_bytes = self.used_bytes - part.size
  self.file_count = self.file_count - 1
  retry_while_busy(core.discard_file, self:path(name, part))
end

-- Finds the files that were written before the app was loaded. Returns an error on failure.
function Archive:load()
  local files, err = retry_while_busy(core.fs.list, self.dir)
  if err and err.code ~= "not_found" then
    return err
  end
  -- A canceled call may have added some of the files.
  self.parts, self.used_bytes, self.file_count = {}, 0, 0
  for _, file in ipairs(files or {}) do
    local name, offset, suffix = file:match "^(%x+%-%x+%-%x+)%.(%d+)(.*)$"
    local info = name and retry_while_busy(core.fs.stat, self.dir .. "/" .. file)
    if info then
      self:add_part(name, { offset = tonumber(offset), size = info.size, suffix = suffix })
    end
  end
  for _, parts in pairs(self.parts) do
    table.sort(parts, function(a, b)
      return a.offset < b.offset
    end)
  end
  self.is_loaded = true
end

-- Returns the names of the attempts, beginning with the oldest ones of the largest groups. The
-- running, failed and other attempts of each kind form separate groups, so frequent ones do not
-- displace rare ones.
function Archive:list_in_eviction_order()
  local order = names.sorted_keys(self.parts)
  local group_bytes = {}
  local rank = {}
  -- Even a small file uses up one of FILES_MAX, so it counts as the same fraction of output_bytes.
  local min_bytes = self.queue.options.output_bytes // FILES_MAX
  -- An attempt is ranked by the space that it and the newer attempts of its group take.
  -- The highest rank is deleted first. Three attempts of 1 MiB in one group count as 3, 2 and 1 MiB
  -- from the oldest to the newest, so two of them go before the only attempt of 1.5 MiB in another
  -- group.
  for i = #order, 1, -1 do
    local name = order[i]
    local parts = self.parts[name]
    local kind = name:match "%-%x+%-"
    local state = self.running[name] and "running" or parts[#parts].suffix
    local group = kind .. state
    for _, part in ipairs(parts) do
      group_bytes[group] = (group_bytes[group] or 0) + math.max(part.size, min_bytes)
    end
    -- The factor keeps `i` from outweighing a byte, so it only decides a tie: the older attempt
    -- goes first.
    rank[name] = group_bytes[group] * #order - i
  end
  table.sort(order, function(a, b)
    return rank[a] > rank[b]
  end)
  return order
end

-- Frees space down to EVICTION_TARGET.
function Archive:evict()
  for _, name in ipairs(self:list_in_eviction_order()) do
    while self.parts[name] and self:exceeds(EVICTION_TARGET) do
      self:remove_part(name, 1)
    end
  end
end

-- Deletes the files of the attempts whose runs no longer exist.
---@param sweep queue.Sweep
function Archive:sweep(sweep)
  for _, name in ipairs(names.sorted_keys(self.parts)) do
    local token, id = name:match "^(%x+)%-%x+%-(%x+)$"
    if tonumber(token, 16) <= sweep.token_max and not sweep.retained[id] then
      while self.parts[name] do
        self:remove_part(name, 1)
      end
    end
  end
end

-- Writes a chunk and enforces the limits. Returns an error on failure.
function Archive:save(chunk)
  local name = chunk.name
  local parts = self.parts[name] or {}
  local part = parts[#parts]
  local continues = part and part.offset + part.size == chunk.offset and part.suffix == chunk.suffix
  if not continues or part.size >= PART_BYTES then
    part = { offset = chunk.offset, size = 0, suffix = chunk.suffix }
    self:add_part(name, part)
  end
  local _, err = retry_while_busy(core.append_file, self:path(name, part), chunk.data)
  if err then
    if part.size == 0 then
      self:remove_part(name, #self.parts[name])
    end
    return err
  end
  part.size = part.size + #chunk.data
  self.used_bytes = self.used_bytes + #chunk.data
  if #parts > PARTS_MAX then
    self:remove_part(name, 2) -- The first part stays.
  end
  if self:exceeds(EVICTION_THRESHOLD) then
    self:evict()
  end
end

-- ---- backlog ------------------------------------------------------------------------------------

-- Reports why output is being lost or, with nil, that it no longer is.
function Archive:set_problem(reason)
  if (reason ~= nil) == self.has_problem then
    return
  end
  self.has_problem = reason ~= nil
  if not reason then
    return core.health.clear(self.problem_key)
  end
  core.health.report(self.problem_key, {
    severity = "warning",
    cause = "cannot save the output of jobs: " .. reason,
    remedy = "Check the disk of the data directory. Jobs keep running, but their logs are incomplete",
  })
end

-- Appends a chunk to the backlog. If that has reached the limit, drops the chunk and returns false.
function Archive:enqueue(chunk, limit_bytes)
  if self.backlog_bytes >= limit_bytes then
    self:set_problem "the disk does not keep up"
    return false
  end
  self.last = self.last + 1
  self.backlog[self.last] = chunk
  self.backlog_bytes = self.backlog_bytes + #chunk.data + CHUNK_OVERHEAD_BYTES
  self.has_work:set()
  return true
end

-- Removes the oldest chunk from the backlog, and wakes the waiting programs if there is enough
-- room.
function Archive:dequeue()
  local chunk = self.backlog[self.first]
  self.backlog[self.first] = nil
  self.first = self.first + 1
  self.backlog_bytes = self.backlog_bytes - #chunk.data - CHUNK_OVERHEAD_BYTES
  if self.backlog_bytes < RESUME_BYTES then
    self.progress:set()
  end
end

-- Saves a chunk, or runs the sweep that it requests. Returns an error on failure.
function Archive:process(chunk)
  if chunk.sweep then
    return self:sweep(chunk.sweep)
  end
  return self:save(chunk)
end

-- Returns an error if the disk rejects a write. Without this, a problem would last until the next
-- output.
function Archive:probe()
  local path = self.dir .. "/probe"
  local _, err = retry_while_busy(core.append_file, path, "\n")
  retry_while_busy(core.discard_file, path)
  return err
end

-- Requests the deletion of the files whose runs no longer exist. Comparing all files with the runs
-- also covers the purges that this node has missed while it was down.
function Archive:request_sweep()
  if not next(self.purges) then
    return
  end
  local sweep = { retained = {} }
  for page in self.queue.store:pages("started", {}) do
    -- An attempt that is claimed after the first page may be missing from the list, so the sweep
    -- spares it.
    sweep.token_max = sweep.token_max or page.version
    for _, id in ipairs(page.ids) do
      sweep.retained[digest(id)] = true
    end
  end
  self:enqueue({ data = "", sweep = sweep }, math.huge)
  task.sleep(SWEEP_MS)
end

-- Records which deployed app, if any, owns the directory.
function Archive:record_owner()
  local info = core.info()
  local marker = self.dir .. ".app"
  if info.app_version then
    retry_while_busy(core.fs.write, marker, info.app)
  else
    retry_while_busy(core.discard_file, marker)
  end
end

-- Empties the backlog. With `should_probe`, tests the disk first. The existing files are not listed
-- before they are needed, because the previous instance of the app may still be writing after a
-- reload.
function Archive:write_backlog(should_probe)
  local err
  if not self.is_loaded then
    err = self:load()
  end
  if should_probe and not err then
    err = self:probe()
  end
  while self.first <= self.last do
    local chunk = self.backlog[self.first]
    chunk.is_sealed = true
    if self.is_loaded then -- Otherwise, the chunk is lost, and `err` says why.
      err = self:process(chunk)
    end
    self:dequeue()
  end
  self:set_problem(err and err.message)
  self.progress:set()
end

-- Writes the backlog until the app stops.
function Archive:write_loop()
  core.defer(function()
    self.has_stopped = true
    self.progress:set()
  end)
  self:record_owner()
  while true do
    local timeout_ms = self.has_problem and PROBE_MS or nil
    local is_idle = not self.has_work:wait(timeout_ms)
    self.has_work:clear()
    self:write_backlog(is_idle)
  end
end

-- Removes the oldest chunk if the canceled writing task has already appended it. The file calls of
-- an app run in order, so the size of the file includes an append that was still pending.
function Archive:dequeue_if_saved()
  local chunk = self.backlog[self.first]
  local parts = chunk.is_sealed and chunk.data ~= "" and self.parts[chunk.name]
  if not parts then
    return
  end
  local part = parts[#parts]
  local info = retry_while_busy(core.fs.stat, self:path(chunk.name, part))
  if info and part.offset + info.size > chunk.offset then
    self.used_bytes = self.used_bytes + info.size - part.size
    part.size = info.size
    self:dequeue()
  end
end

--- Waits up to FLUSH_MS until the backlog has been written. A result does not wait for its output,
--- so this must precede the end of the node or the app. It also works in a deferred function.
function Archive:flush()
  local function is_empty()
    return self.first > self.last
  end
  if is_empty() then
    return
  end
  task.with_timeout(FLUSH_MS, function()
    self.progress:wait_until(function()
      return is_empty() or self.has_stopped
    end)
    if not is_empty() then
      self:dequeue_if_saved()
      self:write_backlog(false)
    end
  end)
  if not is_empty() then
    core.log("warn", "cannot save the output of attempts in time", { bytes = self.backlog_bytes })
  end
end

-- ---- reading ------------------------------------------------------------------------------------

-- Takes data that begins at the offset `start`, and returns what it has at or after `offset`. The
-- result is a reply of Archive:read.
local function slice(start, data, offset)
  offset = math.max(offset, start)
  return { offset = offset, data = data:sub(offset - start + 1) }
end

-- Reads one file at a time, so that clients cannot use up the app's requests while the disk hangs.
function Archive:read_part(name, part, offset)
  if self.is_reading then
    return nil, core.error("busy", "the disk is busy")
  end
  self.is_reading = true
  -- A separate task keeps `is_reading` set until the read completes, even if the request is
  -- canceled.
  local reader = core.spawn_shared(function()
    local data, err = core.fs.read(self:path(name, part))
    self.is_reading = false
    if not data then
      return nil, err
    end
    -- The file may already contain the beginning of a chunk that is still being written.
    return slice(part.offset, data:sub(1, part.size), offset), err
  end)
  return reader:join()
end

-- Has the writing task list the existing files if necessary. Returns true if it has done so in
-- time.
function Archive:wait_until_loaded()
  if not self.is_loaded then
    self.has_work:set()
    self.progress:wait_until(function()
      return self.is_loaded
    end, PATIENCE_MS)
  end
  return self.is_loaded
end

-- Returns the first available output at or after request.offset as { offset, data }, or nil and an
-- error.
-- It searches from the oldest output to the newest: the files, the backlog, and the output that an
-- open log still holds in memory. Empty data means that there is no more output at present.
function Archive:read(request)
  if not self:wait_until_loaded() then
    return nil, core.error("busy", "the disk is busy")
  end
  local name = format_name(request)
  local offset = request.offset
  local is_known = self.parts[name] ~= nil
  for _, part in ipairs(self.parts[name] or {}) do
    if part.offset + part.size > offset then
      return self:read_part(name, part, offset)
    end
    offset = math.max(offset, part.offset) -- An empty file marks the end, even after a gap.
  end
  for i = self.first, self.last do
    local chunk = self.backlog[i]
    if chunk.name == name then
      if chunk.offset + #chunk.data > offset then
        return slice(chunk.offset, chunk.data, offset)
      end
      is_known = true
    end
  end
  local log = self.running[name]
  if log then
    return slice(0, log.held or "", offset)
  end
  if is_known then
    return slice(0, "", offset)
  end
  return nil, core.error("not_found", "it has been deleted or was never saved")
end

-- ---- the log of one attempt ---------------------------------------------------------------------

---@class queue.Log
---@field archive queue.OutputArchive
---@field run { kind: string, id: string, token: integer }
---@field name string? Name of the attempt, which is computed only when it is needed.
---@field held string? All output so far, until it is clear that it needs a file.
---@field tail_bytes integer Amount of output that fits in the result of the attempt.
---@field timer mk.Task? Releases `held` after HOLD_MS.
---@field size integer Number of bytes that have been passed to the backlog or dropped.
---@field index integer? Position of the latest chunk in the backlog; nil if it was dropped.
---@field patience_ms integer Remaining time for which the program may wait for the disk.
---@field is_closed boolean?
local Log = {}
Log.__index = Log

-- Adds output to the backlog, if possible by extending the log's latest chunk.
function Log:append(data)
  local archive = self.archive
  local latest = self.index and archive.backlog[self.index]
  if latest and not latest.is_sealed and #latest.data + #data <= MERGE_BYTES then
    latest.data = latest.data .. data
    archive.backlog_bytes = archive.backlog_bytes + #data
  else
    local chunk = { name = self.name, offset = self.size, data = data, suffix = "" }
    -- A program that no longer waits for the disk must leave room for the programs that still wait.
    local is_flooding = self.patience_ms <= 0
    local limit_bytes = is_flooding and FLOOD_BYTES_MAX or BACKLOG_BYTES_MAX
    if archive:enqueue(chunk, limit_bytes) then
      self.index = archive.last
    else
      self.index = nil
    end
  end
  self.size = self.size + #data
end

-- Passes the held output to the backlog. Later output goes there directly.
function Log:release()
  if self.held and self.held ~= "" then
    self:append(self.held)
  end
  self.held = nil
end

-- Waits while the backlog is full, until the log has used up its patience.
function Log:wait_for_room()
  local archive = self.archive
  while archive.backlog_bytes >= BACKLOG_BYTES_MAX and self.patience_ms > 0 do
    local start_ms = core.now_ms()
    archive.progress:clear()
    archive.progress:wait(self.patience_ms)
    self.patience_ms = self.patience_ms - (core.now_ms() - start_ms)
  end
end

--- Adds output. May wait briefly, so that a burst loses nothing on a healthy disk.
function Log:write(data)
  local needs_file = not self.held or #self.held + #data > self.tail_bytes
  if needs_file then
    self:wait_for_room()
  end
  if self.is_closed then
    return
  end
  -- With its first output, the log becomes visible to readers, and HOLD_MS begins.
  if not self.name then
    self.name = format_name(self.run)
    self.archive.running[self.name] = self
    self.timer = core.start_daemon(function()
      core.sleep(HOLD_MS)
      self:release()
    end)
  end
  if not self.held then
    return self:append(data)
  end
  self.held = self.held .. data
  if #self.held > self.tail_bytes then
    self:release()
  end
end

--- Ends the log without waiting. After a success, output that is still held is discarded, because
--- the result of the attempt has it. Further calls have no effect.
function Log:close(has_succeeded)
  if self.is_closed then
    return
  end
  self.is_closed = true
  if self.name then
    self.archive.running[self.name] = nil
    self.timer:cancel()
  end
  if has_succeeded then
    return
  end
  self.name = self.name or format_name(self.run)
  self:release()
  local marker = { name = self.name, offset = self.size, data = "", suffix = FAILED }
  self.archive:enqueue(marker, BACKLOG_BYTES_MAX)
end

--- Returns the log of an attempt, which the caller must close.
---@param run { kind: string, id: string, token: integer }
function Archive:open(run)
  return setmetatable({
    archive = self,
    run = run,
    tail_bytes = self.queue.options.tail_bytes,
    held = "",
    size = 0,
    patience_ms = PATIENCE_MS,
  }, Log)
end

--- Returns the archive of a queue, and starts its tasks. It follows the options output_bytes and
--- tail_bytes.
function output.start(queue)
  local self = setmetatable({
    dir = ".mk-output/" .. digest(queue.name),
    queue = queue,
    parts = {},
    used_bytes = 0,
    running = {},
    backlog = {},
    first = 1,
    last = 0,
    backlog_bytes = 0,
    has_work = task.event(),
    progress = task.event(),
    problem_key = queue.name .. "/(output)",
    has_problem = false,
    file_count = 0,
    purges = {},
  }, Archive)
  core.spawn_shared(self.write_loop, self)
  -- A purge changes `purge_index` in the record of its kind, upon which a second task requests a
  -- sweep.
  local purged = task.event()
  core.spawn_service(queue.store.loop, queue.store, purged, self.request_sweep, self)
  queue:watch(function(kind)
    local record = queue.kinds.records[kind]
    local index = record and record.purge_index
    if index ~= self.purges[kind] then
      purged:set()
    end
    self.purges[kind] = index
  end)
  core.handle(output.topic(queue.name), function(request)
    -- An error is sent as a normal reply. As an error of the handler, it would lose its code and,
    -- if the app has secrets, its text.
    local reply, err = self:read(request)
    return reply or { error = { code = err.code, message = err.message } }
  end)
  return self
end

return output
