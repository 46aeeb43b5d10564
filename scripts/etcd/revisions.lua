-- Creates empty revisions for canceled watches. A read-only user cannot append to the log, so a task with
-- the script's own permissions does that. Concurrent callers share one log entry.
local messages = require "etcd.messages"
local mk = require "moonkeeper"

local revisions = {}

local wanted = mk.task.event()
local attempt = { done = mk.task.event() }

--- Returns a revision that has no changes, or nil if the cluster cannot commit one.
---@return integer?
function revisions.create_empty()
  local joined = attempt
  wanted:set()
  joined.done:wait()
  return joined.revision
end

--- Serves create_empty(). The main chunk must start this task.
function revisions.run()
  while true do
    wanted:wait()
    local result = messages.request("propose", "txn", { ops = mk.array {} })
    wanted:clear()
    attempt.revision = result and result.index
    attempt.done:set()
    attempt = { done = mk.task.event() }
  end
end

return revisions
