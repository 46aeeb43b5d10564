-- Creates empty revisions, at which the client of a canceled watch can resume if the history lacks
-- even the latest revision. A read-only user cannot append to the log, so a task with the script's
-- own permissions does that. Concurrent callers share one log entry.
local messages = require "etcd.messages"
local mk = require "moonkeeper"

local revisions = {}

local wanted = mk.task.event()
-- The current or next proposal. It has its `revision`, if any, once `done` is set.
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
    wanted:clear() -- The callers that have arrived in the meantime have joined this attempt.
    attempt.revision = result and result.index
    attempt.done:set()
    attempt = { done = mk.task.event() }
  end
end

return revisions
