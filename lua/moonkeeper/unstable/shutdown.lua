-- Stops all units of bundled:service gracefully before a shutdown of nodes ends the quorum.
--
-- Without a quorum, a holder cannot renew its lease, and systemd kills its units within seconds. A
-- node whose exit would leave too few voters therefore waits a while for another voter to return.
-- It then asks all nodes to suspend their groups, and keeps voting until the units have stopped. A
-- suspension expires, so the groups resume if the quorum survives after all.
--
-- Nodes that restart together would wait for each other. A waiting node therefore covers for the
-- stopping nodes with lower IDs, which count its vote and leave. They learn of that from the nodes
-- that stay, because a stopping node answers no calls.
--
-- For example, if n1 and n2 of three voters stop, n2 tells n3 that it covers for n1. n1 hears that
-- from n3, counts the votes of n2 and n3, and exits. n2 exits once n1 has returned.
--
-- For groups and their units, see service.group. The file has two roles: a stopping node sends
-- *inquiries* in keep_quorum(), and the other nodes answer them in new_guard().
--
-- On a witness, which does not load bundled:service, the app manager takes its part.
local mk = require "moonkeeper"
local core = require "moonkeeper.core"

local ASK_MS = 1000 -- timeout of one inquiry
local ASK_INTERVAL_MS = 200
local COVER_MS = 2 * ASK_MS -- time for which an inquiry shows that its sender is still waiting
local HOOK_MARGIN_MS = 3 * ASK_MS -- time for the last round of inquiries
local RETURN_MS = 5000 -- time for another voter to return
local SUSPENSION_MS = 3000 -- time for which one inquiry keeps the groups stopped
-- time without a leader after which the quorum is considered lost already
local LEADERLESS_MS = 4000
local UNIT_LOCKS = "lock/singleton/unit/" -- prefix of the keys that the holders of units lock
local TOPIC = "service.shutdown/" -- followed by the name of the app that answers

local shutdown = {}

local me = mk.info().id
local suspended_until_ms = 0
local limit_ms = 0 -- longest time that any units need to stop
local hook -- the shutdown hook, whose timeout depends on limit_ms
local covers = {} -- by waiting node, { ids, at_ms } from its last inquiry

-- The stopping node -------------------------------------------------------------------------------

---@class shutdown.Inquiry
---@field id string The sender.
---@field should_suspend boolean True if the receiver must stop its units.
---@field covered table<string, true> Nodes that the sender covers for: it keeps voting so that they can exit.

-- Returns true if the member is not shutting down. Adds the nodes that cover for this one to
-- `covering`.
-- A member that does not answer counts as shutting down.
---@param inquiry shutdown.Inquiry
local function ask(id, apps, inquiry, covering)
  local is_staying = true
  for _, app in ipairs(apps) do
    local reply, err = mk.cluster.call(id, TOPIC .. app, inquiry, ASK_MS)
    if reply then
      for other in pairs(reply.covering) do
        covering[other] = true
      end
      is_staying = is_staying and reply.is_staying
    elseif err.code ~= "not_found" then -- Otherwise, the node votes without running the app.
      return false
    end
  end
  return is_staying
end

---@class shutdown.Answers Three sets of other members, by ID.
---@field staying table<string, true> Members that are not shutting down.
---@field covering table<string, true> Members that are shutting down, but keep voting for this node.
---@field leaving table<string, true> Members that are shutting down and have a lower ID. If this node waits,
--- it covers for them.

-- Sends an inquiry to all other members.
---@param inquiry shutdown.Inquiry
---@return shutdown.Answers
local function ask_all(members, apps, inquiry)
  local staying = {}
  local covering = {}
  local leaving = {}
  mk.task.map(members, math.huge, function(member) -- asks all members concurrently
    if member.id == me then
      return
    end
    -- Offline members are asked too, because a node that has returned may not be reported online
    -- yet.
    if ask(member.id, apps, inquiry, covering) then
      staying[member.id] = true
    elseif member.id < me then
      leaving[member.id] = true
    end
  end)
  return { staying = staying, covering = covering, leaving = leaving }
end

-- Returns true if this node is a voter, and the other voters that stay or cover for it are no
-- majority.
---@param answers shutdown.Answers
local function is_vote_needed(members, answers)
  local voters = 0
  local votes = 0
  local is_voter = false
  for _, member in ipairs(members) do
    if member.id == me then
      is_voter = member.voter
    end
    if member.voter then
      voters = voters + 1
    end
    local is_covering = member.online and answers.covering[member.id]
    local stays = answers.staying[member.id] or is_covering
    if member.voter and stays then
      votes = votes + 1
    end
  end
  return is_voter and votes <= voters // 2
end

-- Returns true if units may still be running on any node.
-- A node that is shutting down answers no calls, but its units stay locked until they have stopped.
local function has_locked_units()
  local items, err = mk.kv.list(UNIT_LOCKS, { read = "local", timeout_ms = ASK_INTERVAL_MS })
  if not items then
    return err.code == "timeout" -- A slow read does not show that the units have stopped.
  end
  for _, item in ipairs(items) do
    if item.lease then
      return true -- The lock of an unmanaged unit has no lease, and needs no renewals.
    end
  end
  return false
end

-- Delays the shutdown of this node for as long as units depend on its vote.
-- A node counts as stopping before it asks, so if two nodes stop together, at least one sees the
-- other.
--
-- For the first 5 s (RETURN_MS), the node only asks who stays. For up to limit_ms more, its
-- inquiries also request a suspension. It leaves early if its vote is not needed, no units run, or
-- the quorum is lost.
local function keep_quorum(apps)
  local began_ms = mk.time.now_ms()
  local covered = {}
  local leader_seen_ms = began_ms -- when the cluster last had a leader
  if #apps == 0 then
    return
  end
  while true do
    local waited_ms = mk.time.now_ms() - began_ms
    local members = mk.cluster.members() or {}
    local inquiry = { id = me, should_suspend = waited_ms >= RETURN_MS, covered = covered }
    local answers = ask_all(members, apps, inquiry)
    if not is_vote_needed(members, answers) or not has_locked_units() then
      return
    end
    if mk.raft.status().leader_id then
      leader_seen_ms = mk.time.now_ms()
    end
    local is_quorum_lost = mk.time.now_ms() - leader_seen_ms >= LEADERLESS_MS
    if waited_ms >= RETURN_MS + limit_ms or is_quorum_lost then
      return
    end
    covered = answers.leaving
    mk.task.sleep(ASK_INTERVAL_MS)
  end
end

--- Lets a shutdown of this node wait for units that need up to stop_ms to stop. The call with the
--- greatest stop_ms counts. It replaces the hook, because the timeout of a hook is fixed when it is
--- registered.
---@param list_apps? fun(): string[] Returns the apps that may have units. Default: the calling app.
function shutdown.allow(stop_ms, list_apps)
  if stop_ms <= limit_ms then
    return
  end
  if hook then
    hook:remove()
  end
  limit_ms = stop_ms
  list_apps = list_apps or function()
    return { mk.info().app }
  end
  hook = mk.on("shutdown", function()
    keep_quorum(list_apps())
  end, { name = "keep_quorum", timeout_ms = RETURN_MS + limit_ms + HOOK_MARGIN_MS })
end

-- The answering nodes -----------------------------------------------------------------------------

-- The object with which bundled:service declares how long its units need to stop, and learns
-- whether they must stay stopped. It has no fields, because this module holds the state.
local Guard = {}
Guard.__index = Guard
Guard.__name = "quorum guard"

function Guard.allow(_, stop_ms)
  shutdown.allow(stop_ms)
end

function Guard.is_suspended()
  return mk.time.now_ms() < suspended_until_ms
end

-- Returns the set of the waiting nodes that cover for a node.
local function find_covering(id)
  local covering = {}
  for other, cover in pairs(covers) do
    if cover.ids[id] and mk.time.now_ms() - cover.at_ms <= COVER_MS then
      covering[other] = true
    end
  end
  return covering
end

--- Answers the inquiries of other nodes from now on, and returns a Guard. suspend() begins to stop
--- this node's units.
function shutdown.new_guard(suspend)
  if type(suspend) ~= "function" then
    error("quorum_guard(suspend): suspend must be a function", 2)
  end
  mk.cluster.handle(TOPIC .. mk.info().app, function(inquiry)
    if inquiry.should_suspend then
      suspended_until_ms = mk.time.now_ms() + SUSPENSION_MS
      suspend()
    end
    covers[inquiry.id] = { ids = inquiry.covered, at_ms = mk.time.now_ms() }
    return { is_staying = not core.is_node_stopping(), covering = find_covering(inquiry.id) }
  end)
  return setmetatable({}, Guard)
end

return shutdown
