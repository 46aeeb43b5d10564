-- Moves the keys of release 0.3 into the queue. This is permanent, because old backups must remain usable.
--
--   PREFIX/task/ID      a task in any state; also the deprecated way to submit one
--   PREFIX/results/ID   an outcome that a node of release 0.3 saved in a file when it was shut down
--   PREFIX/node/ID      a node's offer, which is discarded
local mk = require "moonkeeper"

local RETRY_MS = 250
local NO_LEASE = 3 << 51 -- an ID that no lease can have

local OUTCOMES = { done = "ok", failed = "failed", canceled = "canceled" }
local KEPT = { node = "string", attempt = "integer", failures = "integer", moves = "integer",
  code = "integer", signal = "string", error = "string", lost = "boolean", started_ms = "integer",
  ended_ms = "integer" }
local ROLES = {}
for name in ("args argv label labels nodes exclusive movable retries timeout_ms"):gmatch "%S+" do
  ROLES[name] = "option"
end
for name in ("state kind cancel process not_before_ms assigned_ms refused_by result output"):gmatch "%S+" do
  ROLES[name] = "state"
end
ROLES.delay_ms, ROLES.at_ms, ROLES.key = "new option", "new option", "new option"

local import = { NO_KIND = "(none)" }

function import.is_kind_name(name) return type(name) == "string" and #name <= 128 and name:find "^%C+$" end

local function is_generated(name) return #name == 16 and name:find "^%x+$" end

local function id_of(name)
  if is_generated(name) then return (name:gsub("^0+(.)", "%1")) end
  -- Any other name must be usable as the argument of a command.
  if #name <= 200 and name:find "^[^%c-]%C*$" then return name end
  return "key-" .. mk.job.fingerprint(mk.hex.encode(name))
end

-- An imported attempt has its number as its token. One without an outcome was stopped by the shutdown.
local function convert_result(name, saved)
  if type(saved) ~= "table" or math.type(saved.attempt) ~= "integer" then return nil end
  local report = { id = id_of(name), token = saved.attempt, outcome = "interrupted", is_planned = true }
  if type(saved.outcome) == "table" then
    for _, field in ipairs { "code", "signal", "result", "output" } do
      report[field] = saved.outcome[field]
    end
    report.outcome, report.is_planned = saved.outcome.succeeded and "ok" or "failed", nil
    report.error = saved.outcome.error and tostring(saved.outcome.error)
  end
  return { kind = import.NO_KIND, report = report }
end

-- Release 0.3 ignored unknown fields, so they are an error only in a record that was written later.
local function sort_fields(item, value, is_old)
  for name, field in pairs(value) do
    local role = ROLES[name]
    if role == "option" or role == "new option" and not is_old then
      item.submission[name] = field
    elseif KEPT[name] == (math.type(field) or type(field)) then
      item.run_fields[name] = type(field) == "string" and field:sub(1, 2048) or field
    elseif KEPT[name] then
      item.defect = ("%s must be of type %s"):format(name, KEPT[name])
    elseif not role and not is_old then
      item.defect = ('unknown field "%s"'):format(tostring(name):sub(1, 100))
    end
  end
end

local function convert_task(name, value, is_old)
  local run = { name = not is_generated(name) and name or nil }
  local item = { id = id_of(name), kind = import.NO_KIND, submission = {}, run_fields = run }
  if type(value) ~= "table" then
    item.defect = "record must be a table"
    return item
  end
  sort_fields(item, value, is_old)
  if import.is_kind_name(value.kind) then
    item.kind = value.kind
  elseif value.kind ~= nil then
    item.defect = "kind must be a string of 1 to 128 bytes"
  end
  item.outcome, item.result, item.output = OUTCOMES[value.state], value.result, value.output
  if item.outcome then return item end
  run.ended_ms = nil
  if value.cancel == true then
    item.outcome, run.ended_ms = "canceled", mk.time.wall_ms()
  elseif value.state == "running" and is_old and run.node then
    run.lease, run.token = NO_LEASE, run.attempt or 0
  elseif value.state == "assigned" then
    run.node, run.attempt = nil, math.max(0, (run.attempt or 0) - 1) -- Its number was never used.
  elseif math.type(value.not_before_ms) == "integer" then
    item.submission.delay_ms = math.max(0, value.not_before_ms - mk.time.cluster_time_ms())
  end
  return item
end

-- The file stays until the queue exists, because the node can be downgraded until then. A result is useful
-- only after its task has been imported.
local function deliver_saved(queue)
  local path = queue.name:gsub("[^%w_-]", "_") .. "/unrecorded"
  local saved = mk.msgpack.decode(mk.fs.read(path) or "")
  if type(saved) ~= "table" then return end
  local function try_deliver(name, result)
    if not queue:kind(import.NO_KIND) then return false end
    local value, err = mk.kv.get(("%s/task/%s"):format(queue.name, name))
    if value ~= nil or err then return false end
    return mk.kv.set(("%s/results/%s"):format(queue.name, name), result, { reserve = true })
  end
  for name, result in pairs(saved) do
    while not try_deliver(name, result) do mk.task.sleep(RETRY_MS) end
  end
  mk.fs.remove(path)
end

function import.start(queue, is_defined)
  mk.task.spawn(deliver_saved, queue)
  mk.while_leader("tasks", function()
    queue:import(queue.name .. "/node/", function() end)
    mk.task.spawn(queue.import, queue, queue.name .. "/results/", convert_result, { follow = true })
    queue:import(queue.name .. "/task/", function(name, value, is_old)
      local item = convert_task(name, value, is_old)
      -- An older task waits for its kind, as it would have if the kind had been removed after the import.
      if not is_old and not is_defined(item.kind) then
        item.kind, item.defect = import.NO_KIND, ("unknown kind '%s'"):format(item.kind)
      end
      return item
    end, { follow = true })
  end)
end

return import
