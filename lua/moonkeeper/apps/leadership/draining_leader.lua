-- A draining leader hands over at once. Its drain completes only when the work that was healthy here has kept
-- running on the next leader. If that work fails on all other voters, this node takes the leadership back,
-- and the drain fails.
--
-- A fallback is a node whose drain is not complete, and to which the leadership can therefore return. Work is
-- identified by the key "APP/NAME". failing_work.lua defines streaks and the rotation.
local core = require "moonkeeper.core"
local failing_work = require "moonkeeper.apps.leadership.failing_work"
local host = require "moonkeeper.apps.host"
local nodes = require "moonkeeper.api.cluster.nodes"
local transfer = require "moonkeeper.apps.leadership.transfer"

local RETURN_MS = 30000 -- least interval at which the leadership returns during one drain
local PROOF_MS = 2000 -- time for which leader-only work must run elsewhere before a drain completes
-- The next leader finds the awaited work in this text, because release 0.6 publishes it nowhere else.
local PENDING_CAUSE = "leader-only work %s has yet to keep running on another node"
local PENDING_PATTERN = "^leader%-only work (.*) has yet to keep running"

---@class draining_leader.Handover
---@field work string[] The healthy work that this node has given up.
---@field since_ms integer Since when another node has been the leader.

---@class draining_leader.Failure This node's agreement to lead despite its drain.
---@field version integer Identifies the command that has started the drain.
---@field reason string
---@field at_ms integer

local draining_leader = {}

local handover ---@type draining_leader.Handover?
local failure ---@type draining_leader.Failure?

-- Returns the key of work that this node has handed over and that has yet to keep running, or nil.
local function find_unproven_work()
  if not nodes.is_draining() then
    return nil
  end
  for _, key in ipairs(handover.work) do
    if failing_work.has_streak(key) then
      return key
    end
  end
  if core.now_ms() - handover.since_ms < PROOF_MS then
    return handover.work[1]
  end
  return nil
end

-- The problem holds up `moonkeeper drain`, so that the work can still return.
local function report_handover(has_other_leader)
  if not has_other_leader then
    handover.since_ms = core.now_ms()
  end
  local unproven = find_unproven_work()
  host.set_problem("drain_pending", "", unproven and PENDING_CAUSE:format(unproven))
  if not unproven and not nodes.is_fallback() then
    handover = nil
  end
end

-- The subject tells `moonkeeper drain` which command has failed. The next command tries again.
local function report_failure(is_leader)
  local is_current = failure.version == nodes.drain_version()
  local cause
  if is_current and is_leader then
    cause = "the leadership remains on this node, because " .. failure.reason
  end
  host.set_problem("drain_failed", tostring(failure.version), cause)
  if not is_current then
    failure = nil
  end
end

--- Updates the problems of this node's drain, given core.status().
function draining_leader.update(status)
  if failure then
    report_failure(status.leader_ready)
  end
  if handover then
    report_handover(status.leader_id ~= nil and status.role ~= "leader")
  end
end

--- Returns true while this node observes the work that it has handed over.
function draining_leader.is_observing()
  return handover ~= nil
end

function draining_leader.must_hand_over()
  return nodes.is_draining() and not failure
end

function draining_leader.hand_over()
  local successor = transfer.find_successor()
  if not successor or not nodes.is_draining() then
    return
  end
  handover = handover or { work = failing_work.list_proven() }
  report_handover(false)
  -- Earlier failures must delay neither the attempts on the other voters nor the return of the leadership.
  if failing_work.restart_rotation() then
    failing_work.send(successor)
  end
  transfer.hand_over { successor = successor, reason = "the node is draining", log_level = "info" }
end

local function fetch_awaited_work(id)
  local status = core.request("status", id)
  if not status then
    return nil
  end
  for _, problem in ipairs(status.problems or {}) do
    if problem.code == "drain_pending" then
      return problem.cause:match(PENDING_PATTERN)
    end
  end
  return nil
end

--- Returns the IDs of the other voters whose drain is not complete, and the set of the work that they await.
function draining_leader.fetch_fallbacks()
  local fallbacks = {}
  local awaited = {}
  for _, member in ipairs(core.members()) do
    local is_available = member.voter and member.online and not member.is_self
    if is_available and nodes.is_fallback(member.id) then
      table.insert(fallbacks, member.id)
      local key = fetch_awaited_work(member.id)
      if key then
        awaited[key] = true
      end
    end
  end
  return fallbacks, awaited
end

-- Answers nodes.fail_drain() of the leader.
local function accept_failure(reason)
  if not nodes.is_fallback() or nodes.is_witness() or core.is_node_stopping() then
    return false
  end
  if failure and core.now_ms() - failure.at_ms < RETURN_MS then
    return false
  end
  failure = { version = nodes.drain_version(), reason = tostring(reason), at_ms = core.now_ms() }
  return true
end

local function update_gauge()
  local gauge =
    core.metrics.gauge("node_drained", nil, { help = "1 while the node is draining or drained." })
  if nodes.is_draining() then
    gauge:set(1)
  else
    gauge:remove()
  end
end

core.handle(nodes.DRAIN_TOPIC, accept_failure)
nodes.watch(update_gauge)

return draining_leader
