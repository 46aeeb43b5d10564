-- Copies the streaks (failing_work.lua) and the rotation (rotation.lua) from the leader to the
-- other nodes, so that the next leader keeps reporting the errors, and does not move the leadership
-- again too soon.
local core = require "moonkeeper.core"
local failing_work = require "moonkeeper.apps.leadership.failing_work"
local host = require "moonkeeper.apps.host"
local rotation = require "moonkeeper.apps.leadership.rotation"

local TOPIC = "moonkeeper.failing_work"
local CALL_MS = 1000
local INTERVAL_MS = 1000

local sharing = {}

local due_ms = 0
local shared_revision = 0

--- Sends the streaks and the rotation to a node. Returns true if its apps define all of the failing
--- work.
function sharing.send(id)
  local message = {
    streaks = failing_work.get_streaks(),
    turns = rotation.get(), -- This is its name in the peer protocol.
    now_ms = core.now_ms(),
  }
  return core.cluster_call(id, TOPIC, message, CALL_MS) == true
end

--- While there is a rotation, informs the followers of each change. Also repeats the message
--- regularly, for followers that restart.
function sharing.share()
  -- Both revisions only grow, so their sum changes whenever either does.
  local revision = failing_work.get_revision() + rotation.get_revision()
  local is_due = revision ~= shared_revision or core.now_ms() >= due_ms
  if not is_due or not rotation.get() then
    return
  end
  shared_revision = revision
  due_ms = core.now_ms() + INTERVAL_MS
  for _, member in ipairs(core.members()) do
    if member.online and not member.is_self then
      core.spawn(sharing.send, member.id)
    end
  end
end

-- Handles the message of sharing.send(). A node that leads by now keeps its own state.
core.handle(TOPIC, function(message)
  if core.is_leader() then
    return false
  end
  failing_work.adopt(message.streaks, message.now_ms)
  rotation.adopt(message.turns)
  host.notify()
  return failing_work.is_defined_here()
end)

return sharing
