-- Cancels tasks for users with the permission "operate". They cannot write a task's record, because it can
-- contain a command.
--
--   mk.control/task-cancel/PREFIX/ID   deleted when the leader has marked the task
local follow = require "moonkeeper.kv.follow"
local mk = require "moonkeeper"
local record = require "tasks.record"
local tables = require "tasks.tables"

local RETRY_MS = 200

-- Returns false if the attempt must be repeated.
local function try_cancel(store, id, request_key)
  local task, err = store:read(id)
  if err then return false end
  local ops = { { op = "delete", key = request_key } }
  if task and not record.is_finished(task.value) then
    ops[2] = { op = "set", key = store.prefix .. id, value = tables.with(task.value, { cancel = true }),
      if_version = task.version }
  end
  return mk.raft.propose("kv", "txn", { ops = ops, reserve = true }) ~= nil
end

-- Runs until the calling task is canceled.
return function(settings, store)
  local prefix = mk.job.control_key("task-cancel", settings.prefix .. "/")
  follow(prefix, function(id, _, version)
    if not version or id:find "/" then return end -- A slash belongs to a deployment with a longer prefix.
    while not try_cancel(store, id, prefix .. id) do mk.task.sleep(RETRY_MS) end
  end)
end
