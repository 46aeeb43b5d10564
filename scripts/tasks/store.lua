-- Reads and writes task records. Every write requires that the record is unchanged since it was read.
--
-- Records are transferred in batches. A batch fails as a whole, for example because of one conflict or its
-- total size. Its records are then transferred one by one, so that a record never holds up another.
local mk = require "moonkeeper"
local kinds = require "tasks.kinds"
local record = require "tasks.record"
local tables = require "tasks.tables"

local RESERVE_PAYLOAD_MAX = 1024 -- bytes of result and output that may use the quota reserve

---@class Write
---@field task Task The current record. For a deletion, only `id` and `version` are needed.
---@field value table? The new record, or nil to delete the task.
---@field version integer? Set when the write has succeeded: its log index.
---@field err mk.Error? Set when the write has failed.

local Store = { BATCH_MAX = 128 } -- the limit on the operations of a transaction
Store.__index = Store

---@return Write
function Store.change(task, changes) return { task = task, value = tables.with(task.value, changes) } end

-- Returns the result of a batch request, or nil if it fails. Encoding or decoding a batch can raise an error
-- even if each of its records is within the limits.
local function try_batch(request, ...)
  local ok, result = pcall(request, ...)
  if ok then return result end
  mk.task.checkpoint() -- Raises an error if this task was canceled.
end

-- ---- reading -------------------------------------------------------------------------------------

-- Returns a task, nil if it does not exist, or nil and an error. `opts` are those of mk.kv.get.
function Store:read(id, opts)
  local value, version = mk.kv.get(self.prefix .. id, opts)
  if value == nil then return nil, version end
  return record.task(id, value, version)
end

-- Sets `task` in each of up to BATCH_MAX entries to this node's copy of the task with the entry's `id`, if it
-- exists. Raises an error on failure.
function Store:read_all(entries)
  local ops = {}
  for i, entry in ipairs(entries) do ops[i] = { op = "get", key = self.prefix .. entry.id } end
  local reply = try_batch(mk.raft.query, "kv", "txn", { ops = ops }, { read = "local" })
  for i, entry in ipairs(entries) do
    if not reply then
      local task, err = self:read(entry.id, { read = "local" })
      if err then error(err, 0) end
      entry.task = task
    elseif reply.results[i].version then
      entry.task = record.task(entry.id, reply.results[i].value, reply.results[i].version)
    end
  end
end

-- ---- reporting -----------------------------------------------------------------------------------

local failed_total = mk.metrics.counter("tasks_failed_total", nil, { help = "Permanently failed tasks." })

local function report_failure(id, kind, value)
  failed_total:add()
  local name = "task " .. record.short_id(id)
  if kind ~= kinds.NONE then name = name .. " of kind " .. kind end
  mk.history.record("run_failed", name .. " failed", { subject = kind, severity = "error" })
  mk.log.error("tasks: task failed", { id = id, attempt = value.attempt, err = value.error,
    code = value.code, signal = value.signal })
end

-- Reports a task that this node has recorded as finished.
function Store:report(id, value)
  local kind = kinds.name_of(self.settings, value)
  mk.metrics.counter("tasks_runs_total", { kind = kind, outcome = value.state },
    { help = "Number of tasks that this node recorded as finished, by outcome." }):add()
  if value.state == "failed" then report_failure(id, kind, value) end
end

local function succeed(self, write, version)
  write.version = version
  if write.value and record.is_finished(write.value) then self:report(write.task.id, write.value) end
end

-- ---- writing -------------------------------------------------------------------------------------

-- Marks an oversized task as failed and removes its large fields.
local function fail_oversized(value)
  return tables.with(value, {
    state = "failed", ended_ms = mk.time.wall_ms(),
    error = "task record exceeds the command size limit or is nested too deeply; "
      .. "its arguments and output were dropped",
    args = mk.null, argv = mk.null, result = mk.null, output = mk.null,
  })
end

-- The quota reserve is intended for changes to a task's state. Large results would exhaust it and prevent all
-- bundled scripts from making progress.
local function fit_for_reserve(value)
  if #mk.msgpack.encode { result = value.result, output = value.output } <= RESERVE_PAYLOAD_MAX then
    return value
  end
  return tables.with(value, { result = mk.null, output = mk.null,
    error = "cannot store the result and output: the state quota is exhausted" })
end

-- Like mk.kv.set, but returns an error if the value cannot be encoded.
local function try_set(key, value, options)
  local ok, done, err = pcall(mk.kv.set, key, value, options)
  if ok then return done, err end
  mk.task.checkpoint() -- Raises an error if this task was canceled.
  local is_transient = done == "not enough memory"
  return nil, { code = is_transient and "busy" or "rejected", message = tostring(done) }
end

-- Sets a key, and reduces write.value if that is necessary to store it.
local function set_reduced(key, write, options)
  local done, err = try_set(key, write.value, options)
  if err and (err.code == "too_large" or err.code == "rejected") then
    mk.log.warn("tasks: task record too large", { id = write.task.id })
    write.value = fail_oversized(write.value)
    done, err = try_set(key, write.value, options)
  end
  if err and err.code == "quota_exceeded" then
    write.value, options.reserve = fit_for_reserve(write.value), true
    done, err = try_set(key, write.value, options)
  end
  return done, err
end

local function write_alone(self, write, fence)
  local key, options = self.prefix .. write.task.id, { if_version = write.task.version, fence = fence }
  local done
  if write.value then
    done, write.err = set_reduced(key, write, options)
  else
    done, write.err = mk.kv.delete(key, options)
  end
  if done then succeed(self, write, done.index) end
end

-- Returns true if all writes were committed in one transaction.
local function write_together(self, writes, fence)
  local ops = {}
  for i, write in ipairs(writes) do
    ops[i] = { op = write.value and "set" or "delete", key = self.prefix .. write.task.id,
      value = write.value, if_version = write.task.version }
  end
  local results = try_batch(mk.kv.txn, ops, { fence = fence })
  if not results then return false end
  for i, write in ipairs(writes) do succeed(self, write, results[i].index) end
  return true
end

--- Performs writes to different tasks, and sets `version` or `err` in each. Returns the log index of the last
--- change, or nil if all writes failed.
---@param writes Write[]
function Store:write_all(writes, fence)
  local last_index
  for first = 1, #writes, Store.BATCH_MAX do
    local batch = table.move(writes, first, math.min(#writes, first + Store.BATCH_MAX - 1), 1, {})
    if not write_together(self, batch, fence) then
      mk.task.map(batch, #batch, function(write) write_alone(self, write, fence) end)
    end
    for _, write in ipairs(batch) do
      if write.version then last_index = math.max(last_index or 0, write.version) end
    end
  end
  return last_index
end

-- Commits the writes that write() has collected. The batches have their own tasks because a writer can be
-- canceled.
local function commit_batches(self)
  while true do
    self.has_batches:wait()
    self.has_batches:clear()
    local batches = self.batches
    self.batches = {}
    for _, batch in ipairs(batches) do
      mk.task.spawn(function()
        mk.task.defer(function() batch.ended:set() end)
        write_together(self, batch.writes)
      end)
    end
  end
end

--- Changes one task, in the same transaction as the writes of the other tasks that are runnable. Returns the
--- new task, or nil and an error. An oversized task is stored as failed.
function Store:write(task, changes)
  local write, batch = Store.change(task, changes), self.batches[#self.batches]
  if not batch or #batch.writes == Store.BATCH_MAX then
    batch = { writes = {}, ended = mk.task.event() }
    self.batches[#self.batches + 1] = batch
    self.has_batches:set()
  end
  batch.writes[#batch.writes + 1] = write
  batch.ended:wait()
  if not write.version then write_alone(self, write) end
  if not write.version then return nil, write.err end
  return record.task(task.id, write.value, write.version)
end

function Store.new(settings)
  local self = setmetatable({ settings = settings, prefix = settings.prefix .. "/task/",
    batches = {}, has_batches = mk.task.event() }, Store)
  mk.task.spawn(commit_batches, self)
  return self
end

return Store
