-- Moves the leadership off a draining node, and lets it return if the leader-only work fails
-- everywhere else.
--
-- Two nodes participate, and each has its section below. The *old leader* is the draining node. It
-- hands over at once, but keeps its drain from completing until the work that was healthy on it has
-- kept running elsewhere. Until the drain is complete, it is a *fallback*: a node to which the
-- leadership can return. The *new leader* looks for fallbacks when work fails, and asks one to lead
-- again after the other voters have been tried.
--
-- The states of the old leader are stored in `handover` and `agreement`:
--
--   idle        Neither is set. If the node is draining and leads, hand_over() enters the next
--               state.
--   observing   `handover` is set. The health problem drain_pending makes `moonkeeper drain` wait
--               while the work is unproven. The node is idle again once the drain is complete or
--               canceled.
--   agreed      `agreement` is set, and any observation continues. The node has agreed to lead
--               again, and no longer hands over. While it leads, the problem drain_failed makes
--               `moonkeeper drain` fail. The next command to drain or undrain the node ends the
--               agreement.
--
-- Work is identified by the key "APP/NAME". The old leader learns of failures on the new one from
-- their streaks; see sharing.lua.
local core = require "moonkeeper.core"
local failing_work = require "moonkeeper.apps.leadership.failing_work"
local host = require "moonkeeper.apps.host"
local nodes = require "moonkeeper.api.cluster.nodes"
local rotation = require "moonkeeper.apps.leadership.rotation"
local sharing = require "moonkeeper.apps.leadership.sharing"
local transfer = require "moonkeeper.apps.leadership.transfer"

local RETURN_MS = 30000 -- least interval at which the leadership returns during one drain
local PROOF_MS = 2000 -- time for which leader-only work must run elsewhere before a drain completes
-- The text of the problem drain_pending. A leader of release 0.11 parses it, and a node of that
-- release sends no details, so both lines must stay for as long as an upgrade can start there.
local PENDING_CAUSE = "leader-only work %s has yet to keep running on another node"
local PENDING_PATTERN = "^leader%-only work (.*) has yet to keep running"
local DEFAULT_REMEDY <const> = nil

---@class draining_leader.Handover
---@field work string[] The healthy work that this node has given up.
---@field since_ms integer Since when another node has been the leader. Set by report_handover().

---@class draining_leader.Agreement This node's agreement to lead despite its drain.
---@field version integer Identifies the command that has started the drain.
---@field reason string The failure that the new leader has reported.
---@field at_ms integer When this node agreed.

local draining_leader = {}

local handover ---@type draining_leader.Handover?
local agreement ---@type draining_leader.Agreement?

-- ---- on the old leader --------------------------------------------------------------------------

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
    -- It is too early to trust any of the work, so the first stands for all.
    return handover.work[1]
  end
  return nil
end

-- Sets or clears the problem drain_pending, and ends the observation once the drain is over.
local function report_handover(has_other_leader)
  if not has_other_leader then
    handover.since_ms = core.now_ms() -- PROOF_MS counts only while another node leads.
  end
  local unproven = find_unproven_work()
  local cause = unproven and PENDING_CAUSE:format(unproven)
  local details = core.msgpack.encode { work = unproven }
  host.set_problem("drain_pending", "", cause, DEFAULT_REMEDY, details)
  if not unproven and not nodes.is_fallback() then
    handover = nil
  end
end

-- Sets or clears the problem drain_failed, and ends an agreement that belongs to an earlier drain
-- command. The problem's subject is the version of the drain, by which `moonkeeper drain`
-- recognizes its own failure.
local function report_agreement(is_leader)
  local is_current = agreement.version == nodes.drain_version()
  local cause
  if is_current and is_leader then
    cause = "the leadership remains on this node, because " .. agreement.reason
  end
  host.set_problem("drain_failed", tostring(agreement.version), cause)
  if not is_current then
    agreement = nil
  end
end

--- Updates the problems of this node's drain, given core.status().
function draining_leader.update(status)
  if agreement then
    report_agreement(status.leader_ready)
  end
  if handover then
    local has_other_leader = status.leader_id ~= nil and status.role ~= "leader"
    report_handover(has_other_leader)
  end
end

--- Returns true while this node observes the work that it has handed over.
function draining_leader.is_observing()
  return handover ~= nil
end

function draining_leader.must_hand_over()
  return nodes.is_draining() and not agreement
end

--- Notes the healthy work, and makes one attempt to transfer the leadership.
function draining_leader.hand_over()
  local successor = transfer.find_successor()
  -- The search yields, so the drain may have been canceled in the meantime.
  if not successor or not nodes.is_draining() then
    return
  end
  -- A repeated attempt keeps the first list, because a failed transfer interrupts the work too.
  handover = handover or { work = failing_work.list_running_without_streak() }
  local has_other_leader <const> = false
  report_handover(has_other_leader)
  -- The rotation lists the voters that were tried after earlier failures, and a transfer to one of
  -- those is delayed. The successor gets an empty list, so that failing work can try each voter and
  -- return promptly.
  if rotation.restart() then
    sharing.send(successor)
  end
  transfer.hand_over { successor = successor, reason = "the node is draining", log_level = "info" }
end

-- Handles the new leader's request to take the leadership back. If the result is true, the transfer
-- follows.
local function agree_to_lead(reason)
  if not nodes.is_fallback() or nodes.is_witness() or core.is_node_stopping() then
    return false
  end
  if agreement and core.now_ms() - agreement.at_ms < RETURN_MS then
    return false
  end
  agreement = { version = nodes.drain_version(), reason = tostring(reason), at_ms = core.now_ms() }
  return true
end

-- ---- on the new leader --------------------------------------------------------------------------

-- Returns the key of the work for which a fallback's drain is waiting, or nil.
local function fetch_awaited_work(id)
  local status = core.request("status", id)
  if not status then
    return nil
  end
  for _, problem in ipairs(status.problems or {}) do
    if problem.code == "drain_pending" then
      return problem.details and problem.details.work or problem.cause:match(PENDING_PATTERN)
    end
  end
  return nil
end

--- Returns the IDs of the other voters whose drain is not complete, and the set of the work that
--- they await.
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

-- ---- on every node ------------------------------------------------------------------------------

local function update_gauge()
  local gauge =
    core.metrics.gauge("node_drained", nil, { help = "1 while the node is draining or drained." })
  if nodes.is_draining() then
    gauge:set(1)
  else
    gauge:remove()
  end
end

core.handle(nodes.DRAIN_TOPIC, agree_to_lead)
nodes.watch(update_gauge)

return draining_leader
