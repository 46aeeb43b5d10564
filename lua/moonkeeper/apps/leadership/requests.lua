-- Approves or refuses the calls of mk.raft.transfer_leadership, according to rule.lua.
--
-- The calling app asks the leader's app manager, and then makes the approved transfer itself. If
-- the call comes from another node, the leader has not asked to leave, but is *displaced*. That
-- delays only further calls of this kind, with which two nodes could keep taking the leadership
-- from each other.
local core = require "moonkeeper.core"
local find_member = require "moonkeeper.util.find_member"
local frequent_elections = require "moonkeeper.apps.leadership.frequent_elections"
local host = require "moonkeeper.apps.host"
local nodes = require "moonkeeper.api.cluster.nodes"
local rotation = require "moonkeeper.apps.leadership.rotation"
local rule = require "moonkeeper.apps.leadership.rule"
local sharing = require "moonkeeper.apps.leadership.sharing"
local transfer = require "moonkeeper.apps.leadership.transfer"
local waits = require "moonkeeper.apps.leadership.waits"

local TOPIC = "moonkeeper.transfer" -- see api/raft.lua
local CONNECT_MS = 1000 -- When a cluster starts, the target may connect just after the election.
local POLL_MS = 100

---@class requests.Request Part of the peer protocol. The reply is { successor } or { code, message }.
---@field app string
---@field version integer Version of the app, or 0 if it is not deployed.
---@field target string?

local function refuse(code, format, ...)
  return { code = code, message = "cannot transfer leadership: " .. format:format(...) }
end

local function is_voter(id)
  local member = find_member(id)
  return member ~= nil and member.voter
end

local function fetch_status(id)
  local until_ms = core.now_ms() + CONNECT_MS
  local status = core.request("status", id)
  while not status and core.now_ms() < until_ms do
    core.sleep(POLL_MS)
    status = core.request("status", id)
  end
  return status
end

-- Returns why a voter cannot take the leadership or would give it up at once, or nil.
local function find_obstacle(id)
  if nodes.is_draining(id) then
    return "is draining or drained"
  elseif nodes.is_witness(id) then
    return "is a witness"
  end
  local status = fetch_status(id)
  if not status then
    return "is unreachable"
  elseif status.disk.full then
    return "has a full disk"
  end
  for _, problem in ipairs(status.problems) do
    if problem.code == "shutting_down" then
      return "is shutting down"
    end
  end
  return nil
end

local function list_healthy_voters()
  local ids = {}
  local deployed_apps = {} -- It does not matter here which apps the voters run.
  for i, voter in ipairs(transfer.list_voters(deployed_apps, { failed_app = true, startup = true })) do
    ids[i] = voter.id
  end
  return ids
end

-- Returns, by voter, when it last asked to leave or was displaced.
local function merge_departures(recorded)
  local times = {}
  for _, departures in ipairs { recorded.left, recorded.displaced } do
    for id, time_ms in pairs(departures) do
      times[id] = math.max(times[id] or time_ms, time_ms)
    end
  end
  return times
end

-- Returns the reply to a request, and records an approved move in the rotation. `is_own` is true if
-- the request comes from an app on this node.
--
-- Nothing yields between the decision and its record, so concurrent requests cannot both be
-- approved after the same wait.
local function decide(request, candidates, is_own)
  local now_ms = core.cluster_time_ms()
  local recorded = rotation.refresh(now_ms)
  waits.refresh(recorded, request.app, request.version, now_ms)
  local history = recorded
  if not is_own then
    -- The rule backs off from the voters in `left`. For this request, the displaced ones count as
    -- well.
    history = { waits = recorded.waits, left = merge_departures(recorded) }
  end
  local successor, wait_ms = rule.choose_for_request(history, request.app, candidates, now_ms)
  local backs_off = wait_ms ~= nil
  if backs_off and wait_ms > 0 then
    frequent_elections.note_refusal(request.app)
    local text = "%s has recently given it up; try again in %d s"
    return refuse("rejected", text, successor, math.ceil(wait_ms / 1000))
  end
  if backs_off then
    waits.count_move(recorded, { [request.app] = true }, now_ms)
  end
  local departures = is_own and recorded.left or recorded.displaced
  departures[core.info().id] = now_ms
  recorded.movers[request.app] = now_ms
  core.log("info", "an app is transferring leadership", { to = successor, by = request.app })
  sharing.send(successor)
  return { successor = successor }
end

---@param request requests.Request
local function handle(request, sender)
  local target = request.target
  if target == core.info().id then
    return { successor = target } -- The transfer only confirms the leadership.
  end
  -- Even a transfer that fails interrupts all leader-only work, so a hopeless one must not begin.
  if target and not is_voter(target) then
    return refuse("not_found", "no such voter")
  end
  local obstacle = target and find_obstacle(target)
  if obstacle then
    return refuse("rejected", "%s %s; choose another voter, or omit the target", target, obstacle)
  end
  local candidates = target and { target } or list_healthy_voters()
  -- The requests above have yielded, and the same hook on another node may have been faster.
  local status = core.status()
  if target and target == status.leader_id then
    return { successor = target }
  elseif status.role ~= "leader" then
    return refuse("not_leader", "the leader has changed")
  elseif #candidates == 0 then
    return refuse("not_found", "no other voter can take over; see moonkeeper status")
  end
  host.notify() -- The control loop shares the rotation, and shows the warning after a refusal.
  return decide(request, candidates, sender == core.info().id)
end

core.handle(TOPIC, handle)
