-- Stops all units of bundled:service gracefully before a shutdown of nodes ends the quorum.
--
-- Without a quorum, a holder cannot renew its lease, and systemd kills its units within seconds. A node whose
-- exit would leave too few voters therefore asks all nodes to suspend their groups, and keeps voting until
-- the units have stopped. A suspension expires, so the groups resume if the quorum survives after all.
-- On a witness, which does not load that script, the app manager takes its part.
local mk = require "moonkeeper"
local core = require "moonkeeper.core"

local ASK_MS, ASK_INTERVAL_MS = 1000, 200
local INQUIRIES = 3 -- before the first suspension, because a busy voter can miss one
local SUSPENSION_MS = 3000
local LEADERLESS_MS = 4000 -- time without a leader after which the quorum is considered lost already
local UNIT_LOCKS = "lock/singleton/unit/"

local shutdown = {}

local me, TOPIC = mk.info().id, "service.shutdown/"
local suspended_until_ms, limit_ms, hook = 0, 0, nil

-- Returns true if this node is a voter, and the other voters that are not shutting down are no majority.
local function is_needed(app, should_suspend)
  local voters, staying, is_voter = 0, 0, false
  mk.task.map(mk.cluster.members() or {}, math.huge, function(member)
    if member.voter then voters = voters + 1 end
    if member.id == me then is_voter = member.voter end
    if member.id == me or not member.online then return end
    local is_staying, err = mk.cluster.call(member.id, TOPIC .. app, should_suspend, ASK_MS)
    if err and err.code == "not_found" then is_staying = true end -- The node votes without running the app.
    if member.voter and is_staying then staying = staying + 1 end
  end)
  return is_voter and staying <= voters // 2
end

-- A node that is shutting down answers no calls, but its units stay locked until they have stopped.
local function has_locked_units()
  local items, err = mk.kv.list(UNIT_LOCKS, { read = "local", timeout_ms = ASK_INTERVAL_MS })
  if not items then return err.code == "timeout" end
  for _, item in ipairs(items) do
    if item.lease then return true end -- The other units are unmanaged.
  end
  return false
end

-- A node counts as stopping before it asks, so of two nodes that stop together, at least one sees the other.
local function keep_quorum(app)
  for _ = 1, INQUIRIES do
    if not is_needed(app, false) then return end
  end
  local until_ms, led_ms = mk.time.now_ms() + limit_ms, mk.time.now_ms()
  while is_needed(app, true) and has_locked_units() do
    if mk.raft.status().leader_id then led_ms = mk.time.now_ms() end
    if mk.time.now_ms() >= math.min(until_ms, led_ms + LEADERLESS_MS) then return end
    mk.task.sleep(ASK_INTERVAL_MS)
  end
end

--- Lets a shutdown of this node wait for units that need up to stop_ms to stop.
---@param list_apps? fun(): string[] Returns the apps that may have units. Default: the calling app.
function shutdown.allow(stop_ms, list_apps)
  if stop_ms <= limit_ms then return end
  if hook then hook:remove() end
  limit_ms, list_apps = stop_ms, list_apps or function() return { mk.info().app } end
  hook = mk.on("shutdown", function() mk.task.map(list_apps(), math.huge, keep_quorum) end,
    { name = "keep_quorum", timeout_ms = limit_ms + (INQUIRIES + 2) * ASK_MS })
end

local Guard = {}
Guard.__index = Guard
Guard.__name = "quorum guard"

function Guard.allow(_, stop_ms) shutdown.allow(stop_ms) end

function Guard.is_suspended() return mk.time.now_ms() < suspended_until_ms end

--- Answers other nodes. suspend() begins to stop this node's units.
function shutdown.new_guard(suspend)
  if type(suspend) ~= "function" then error("quorum_guard(suspend): suspend must be a function", 2) end
  mk.cluster.handle(TOPIC .. mk.info().app, function(should_suspend)
    if should_suspend then
      suspended_until_ms = mk.time.now_ms() + SUSPENSION_MS
      suspend()
    end
    return not core.is_node_stopping()
  end)
  return setmetatable({}, Guard)
end

return shutdown
