-- Replicated task records and node offers. Clients write these keys, so all values are validated.
local mk = require "moonkeeper"
local tables = require "tasks.tables"

local record = {}

local LABEL_MAX = 128 -- maximum length of a metric label value, in bytes
local RESERVE_PAYLOAD_MAX = 1024 -- bytes of result and output that may use the quota reserve

record.NO_KIND = "(none)"
record.FINISHED = { done = true, failed = true, canceled = true }

local fields = {
  state = "string", node = "string", process = "string", kind = "string", label = "string",
  attempt = "integer",
  failures = "integer", moves = "integer", retries = "integer", timeout_ms = "integer",
  not_before_ms = "integer", ended_ms = "integer",
  exclusive = "boolean", movable = "boolean", cancel = "boolean",
}

local function is_string_list(value)
  if type(value) ~= "table" then return false end
  for _, text in ipairs(value) do
    if type(text) ~= "string" then return false end
  end
  return true
end

-- Returns an error message if the value is not a valid task.
local function validate(value)
  if type(value) ~= "table" then return "record must be a table" end
  for name, kind in pairs(fields) do
    local field = value[name]
    if field ~= nil and (math.type(field) or type(field)) ~= kind then
      return name .. " must be of type " .. kind
    end
  end
  if value.argv ~= nil and not (is_string_list(value.argv) and value.argv[1]) then
    return "argv must be a list of strings"
  end
end

local function as_table(value)
  if type(value) ~= "table" then value = {} end
  value.attempt = value.attempt or 0
  return value
end

-- { slots, labels, kinds }
function record.is_offer(value)
  return type(value) == "table" and math.type(value.slots) == "integer" and is_string_list(value.labels)
    and is_string_list(value.kinds)
end

local failed_total = mk.metrics.counter("tasks_failed_total", nil, { help = "Permanently failed tasks." })

-- Local cache of the tasks under a prefix. by_id maps IDs to { key, value, version, invalid }.
local Store = {}
Store.__index = Store

function record.new_store(prefix, kinds)
  return setmetatable({ prefix = prefix, kinds = kinds, by_id = {} }, Store)
end

-- Returns the name of a task's kind for use in metrics and health problems. All unknown kinds are reported as
-- NO_KIND.
function Store:kind_of(value)
  if self.kinds[value.kind] then return value.kind:sub(1, LABEL_MAX) end
  return record.NO_KIND
end

-- Caches a value from a watch, read or write, unless a newer version is already cached.
function Store:cache(id, value, version)
  local task = self.by_id[id]
  if not task or task.version < version then
    self.by_id[id] = { key = self.prefix .. id, value = as_table(value), version = version,
      invalid = validate(value) }
  end
end

-- Evicts a task that was deleted at the given log index.
function Store:evict(id, index)
  local task = self.by_id[id]
  if task and task.version < index then self.by_id[id] = nil end
end

function Store:clear() self.by_id = {} end

-- Reads a task and returns its value and version, nil if it does not exist, or nil and an error.
function Store:fetch(id)
  local value, version = mk.kv.get(self.prefix .. id)
  if value == nil then return nil, version end
  self:cache(id, value, version)
  return as_table(value), version
end

-- Marks an oversized task as failed and removes its large fields.
local function fail_oversized(value)
  return tables.with(value, {
    state = "failed", ended_ms = mk.time.wall_ms(),
    error = "task record exceeds the command size limit; its arguments and output were dropped",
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

-- Writes a task if its version is unchanged, and returns the stored value. An oversized task is
-- stored as failed.
function Store:write(id, value, version, fence)
  local options = { if_version = version, fence = fence }
  local done, err = mk.kv.set(self.prefix .. id, value, options)
  if err and err.code == "too_large" then
    mk.log.warn("tasks: task record too large", { id = id })
    value = fail_oversized(value)
    done, err = mk.kv.set(self.prefix .. id, value, options)
  end
  if err and err.code == "quota_exceeded" then
    value, options.reserve = fit_for_reserve(value), true
    done, err = mk.kv.set(self.prefix .. id, value, options)
  end
  if not done then return nil, err end
  self:cache(id, value, done.version)
  if record.FINISHED[value.state] then
    mk.metrics.counter("tasks_runs_total", { kind = self:kind_of(value), outcome = value.state },
      { help = "Number of tasks that this node recorded as finished, by outcome." }):add()
  end
  if value.state == "failed" then
    failed_total:add()
    local kind = self:kind_of(value)
    local name = "task " .. id:gsub("^0+(.)", "%1")
    if kind ~= record.NO_KIND then name = name .. " of kind " .. kind end
    mk.history.record("run_failed", name .. " failed", { subject = kind, severity = "error" })
    mk.log.error("tasks: task failed", { id = id, attempt = value.attempt, err = value.error,
      code = value.code, signal = value.signal })
  end
  return value
end

-- Deletes a task if its version is unchanged.
function Store:delete(id, fence)
  local task = self.by_id[id]
  assert(mk.kv.delete(task.key, { if_version = task.version, fence = fence }))
  self.by_id[id] = nil
end

return record
