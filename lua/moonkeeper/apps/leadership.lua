-- Control loop that transfers the leadership. The first of these modules that applies is in charge:
--
--   witness_leader    the leader is a witness
--   draining_leader   it is draining, and has not taken back work that fails on the other nodes
--   mistimed_leader   its wall clock is wrong
--   failing_leader    in all other cases; looks for failing work and missing apps
--
-- The first three hand over at once. The last one follows leadership/rule.lua.
local core = require "moonkeeper.core"
local draining_leader = require "moonkeeper.apps.leadership.draining_leader"
local failing_leader = require "moonkeeper.apps.leadership.failing_leader"
local failing_work = require "moonkeeper.apps.leadership.failing_work"
local frequent_elections = require "moonkeeper.apps.leadership.frequent_elections"
local host = require "moonkeeper.apps.host"
local mistimed_leader = require "moonkeeper.apps.leadership.mistimed_leader"
local nodes = require "moonkeeper.api.cluster.nodes"
local witness_leader = require "moonkeeper.apps.leadership.witness_leader"

local POLL_MS = 250 -- while this node is a leading witness, or follows failing or handed-over work
local RETRY_MS = 1000 -- between the attempts of a draining or mistimed leader to hand over
local WARNING_POLL_MS = 10000 -- while the warning of frequent elections has yet to expire

-- Lets the module that is in charge act. Returns the maximum delay in ms until the next step.
local function step_as_leader(status)
  failing_leader.update_rotation()
  if nodes.is_witness() then
    witness_leader.hand_over()
    return POLL_MS
  elseif draining_leader.must_hand_over() then
    draining_leader.hand_over()
    return RETRY_MS
  elseif mistimed_leader.must_hand_over() then
    mistimed_leader.hand_over()
    return RETRY_MS
  end
  return failing_leader.step(status.term)
end

nodes.watch(host.notify)

-- Performs one step of the control loop. Returns the maximum delay in ms until the next one, or
-- nil.
return function()
  local status = core.status()
  local is_leading_witness = witness_leader.update(status.leader_id)
  -- True while any leader-only work has failed and has yet to recover, or keeps restarting.
  local has_failing_work = failing_work.update(status)
  mistimed_leader.update(status.leader_id)
  draining_leader.update(status)
  local delay_ms
  if frequent_elections.update(status) then
    delay_ms = WARNING_POLL_MS
  end
  if status.leader_ready then
    delay_ms = step_as_leader(status)
  else
    failing_leader.reset()
  end
  if has_failing_work or is_leading_witness or draining_leader.is_observing() then
    return POLL_MS
  end
  return delay_ms
end
