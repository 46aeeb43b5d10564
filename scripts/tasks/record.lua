-- The values of task records and node offers. Clients write these keys, so all values are validated.
local mk = require "moonkeeper"
local tables = require "tasks.tables"

local record = {}

local PHASES = { assigned = "active", running = "active", done = "finished", failed = "finished",
  canceled = "finished" }

local NAMES = "a list of strings"
local FIELD_TYPES = {
  state = "string", node = "string", process = "string", kind = "string", label = "string",
  attempt = "integer", failures = "integer", moves = "integer", retries = "integer", timeout_ms = "integer",
  not_before_ms = "integer", ended_ms = "integer",
  exclusive = "boolean", movable = "boolean", cancel = "boolean",
  argv = NAMES, nodes = NAMES, labels = NAMES, refused_by = NAMES,
}

local function is_string_list(value)
  if type(value) ~= "table" then return false end
  for _, text in ipairs(value) do
    if type(text) ~= "string" then return false end
  end
  return true
end

-- Returns an error message if a field has the wrong type.
local function validate(value)
  for name, field in pairs(value) do
    local expected = FIELD_TYPES[name]
    if expected == NAMES then
      if not (is_string_list(field) and field[1]) then return name .. " must be " .. NAMES end
    elseif expected and expected ~= (math.type(field) or type(field)) then
      return name .. " must be of type " .. expected
    end
  end
end

function record.is_finished(value) return PHASES[value.state] == "finished" end

-- Returns the ID as users see it: "2a" for 000000000000002a.
function record.short_id(id) return (id:gsub("^0+(.)", "%1")) end

-- Returns the error or the exit status of a failed task.
function record.describe_failure(value)
  if type(value.error) == "string" then return value.error end
  return mk.job.describe_exit(value) or "no reason was recorded"
end

---@class Task
---@field id string
---@field value table The record. Its fields have the right types unless the task is invalid or finished.
---@field version integer
---@field phase "queued"|"active"|"finished" An active task is assigned to a node or running on it.
---@field invalid string? What is wrong with the record. An invalid task is queued until it is marked failed.

--- Interprets the value of a task's key.
---@return Task
function record.task(id, value, version)
  local invalid
  if type(value) ~= "table" then value, invalid = {}, "record must be a table" end
  local phase = PHASES[value.state] or "queued"
  if phase ~= "finished" then invalid = invalid or validate(value) end
  if invalid or phase == "active" and not value.node then phase = "queued" end
  value.attempt = value.attempt or 0
  return { id = id, value = value, version = version, phase = phase, invalid = invalid }
end

--- Interprets the value of a node's key. Returns { slots, lookahead, labels, kinds }, of which the last two
--- are sets, or nil. A key in a backup of release 0.2 has no lookahead.
function record.offer(value)
  local is_valid = type(value) == "table" and math.type(value.slots) == "integer"
    and is_string_list(value.labels) and is_string_list(value.kinds)
  if not is_valid then return nil end
  return { slots = value.slots, lookahead = math.type(value.lookahead) and value.lookahead or 0,
    labels = tables.set_of(value.labels), kinds = tables.set_of(value.kinds) }
end

return record
