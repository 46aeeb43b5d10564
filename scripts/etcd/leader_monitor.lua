-- Ends the streams that require a leader when the node is *stale*, that is, when it has been unable
-- to keep up with the log for a few seconds. One task serves all streams, because a task for each
-- would take a large part of the heap.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"

local leader_monitor = {}

local POLL_MS = 500

local tasks_by_stream = {}
local has_streams = mk.task.event()
local has_had_leader = false

--- Notes whether the node has a leader. Must be called at startup and after each election.
function leader_monitor.observe()
  has_had_leader = has_had_leader or mk.raft.status().leader_id ~= nil
end

--- Returns true if the node has had a leader since it started, and has been without one for
--- seconds.
function leader_monitor.has_lost_leader()
  if not has_had_leader then
    return false
  end
  local health = mk.health.status()
  return health and health.is_stale
end

--- Arranges to call stream:mark_leader_lost() and to cancel the current task when the node is
--- stale.
function leader_monitor.add(stream)
  tasks_by_stream[stream] = core.current()
  has_streams:set()
end

function leader_monitor.remove(stream)
  tasks_by_stream[stream] = nil
end

local function end_streams()
  local ending = tasks_by_stream
  tasks_by_stream = {}
  for stream, task in pairs(ending) do
    stream:mark_leader_lost()
    task:cancel "the node has no leader"
    -- A canceled task has only a short time to unwind, so it gets to run before many more are
    -- canceled.
    mk.task.checkpoint()
  end
end

--- Polls the health of the node while there are streams to end. Does not return.
function leader_monitor.run()
  while true do
    has_streams:wait()
    mk.task.sleep(POLL_MS)
    local health = mk.health.status()
    if health and health.is_stale then
      end_streams()
    end
    if not next(tasks_by_stream) then
      has_streams:clear()
    end
  end
end

return leader_monitor
