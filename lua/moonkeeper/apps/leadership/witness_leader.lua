-- A witness that is elected hands the leadership to any other kind of voter at once. No leader-only
-- work runs in the meantime, so even a rollout or a drain of the successor is no reason to wait.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local nodes = require "moonkeeper.api.cluster.nodes"
local transfer = require "moonkeeper.apps.leadership.transfer"

local ERROR_MS = 10000
-- The defects that a successor may have, at the first and at the second attempt to find one.
local NO_DEFECTS = {}
local LAST_RESORT = { failed_app = true, wrong_clock = true, drain = true }

local witness_leader = {}

local since_ms -- since when this node has been both a witness and the leader

--- Reports a witness that remains the leader. Returns true until another node has taken over.
function witness_leader.update(leader_id)
  if not nodes.is_witness() then
    since_ms = nil
  elseif leader_id == core.info().id then
    since_ms = since_ms or core.now_ms()
  elseif leader_id then -- An election does not count, because this node may win it again.
    since_ms = nil
  end
  local cause
  if since_ms and core.now_ms() - since_ms >= ERROR_MS then
    cause = "no other voter takes the leadership from this witness"
  end
  host.set_problem("witness_leads", "", cause)
  return since_ms ~= nil
end

--- Makes one attempt to transfer the leadership.
function witness_leader.hand_over()
  local deployed_apps = {} -- It does not matter here which apps the voters run.
  local voters = transfer.list_voters(deployed_apps, NO_DEFECTS)
  if #voters == 0 then
    voters = transfer.list_voters(deployed_apps, LAST_RESORT)
  end
  if #voters == 0 then
    return
  end
  -- The choice is random, because a voter that looks healthy may still fail to take over.
  local successor = voters[math.random(#voters)].id
  transfer.hand_over { successor = successor, reason = "the node is a witness", log_level = "info" }
end

return witness_leader
