-- Control loop that transfers leadership away from a node that is draining, or on which an app is missing or
-- has failed. The successor is never draining, and in the second case it must run a strict superset of this
-- node's apps, so transfers cannot form a cycle. It also moves leader-only work that keeps failing, at the
-- pace that failing_work.lua sets. A witness hands over to any other kind of voter, and is never a successor.
-- Only work that fails on all other nodes brings the leadership back to a node whose drain is not complete.
local core = require "moonkeeper.core"
local failing_work = require "moonkeeper.apps.failing_work"
local host = require "moonkeeper.apps.host"
local loop = require "moonkeeper.apps.loop"
local nodes = require "moonkeeper.job.nodes"

-- A difference between the nodes' apps must persist for this long before leadership is transferred, because
-- nodes do not start or reload simultaneously.
local CONFIRM_MS = 2000
local CHECK_MAX_MS = 30000
local DRAIN_RETRY_MS = 1000
local RETURN_MS = 30000 -- least interval at which the leadership returns during one drain
local PROOF_MS = 2000 -- time for which leader-only work must run elsewhere before a drain completes
local POLL_MS = 250
local WITNESS_ERROR_MS = 10000

local situation, backoff
local drain_failure -- { version, reason, at_ms } if this node has agreed to lead despite its drain
local witness_leads_ms -- since when this node has been both a witness and the leader

local function is_healthy(status, may_lack_apps)
  for _, problem in ipairs(status.problems) do
    local is_tolerated = may_lack_apps and problem.code == "app_failed"
    if problem.severity == "critical" and not is_tolerated then return false end
  end
  return status.role == "follower" and not status.disk.full
end

-- Returns the set of apps that a status reply lists as running. Removed apps that are still stopping are
-- ignored.
local function running_apps(status, deployed)
  local names = {}
  for _, app in ipairs(status.apps) do
    local is_wanted = app.kind ~= "eval" and (app.kind ~= "deployed" or deployed[app.app])
    if is_wanted and app.state ~= "failed" then names[app.app] = true end
  end
  return names
end

-- Returns the number of names that are in `theirs` but not in `ours`. Returns 0 if `theirs` is not a superset
-- of `ours`.
local function count_additional(ours, theirs)
  local count = 0
  for name in pairs(ours) do
    if not theirs[name] then return 0 end
  end
  for name in pairs(theirs) do count = count + (ours[name] and 0 or 1) end
  return count
end

-- Returns the deployed apps, indexed by name, or nil if a rollout may be in progress.
local function fetch_settled_deployments()
  if host.state().deployments == 0 then return {} end
  local apps = core.request("query", "mk.apps", "list")
  for _, app in pairs(apps or {}) do
    if app.rollout then return nil end
  end
  return apps
end

-- Returns the ID of the healthy voter with the highest positive score(apps, id), where `apps` is the set of
-- apps that the voter runs, or nil if there is no such voter. A last resort may be draining or have a failed
-- app.
local function find_best_voter(deployed, score, is_last_resort)
  local best, best_score = nil, 0
  for _, member in ipairs(core.members()) do
    local is_candidate = member.voter and member.online and not member.is_self
      and not nodes.is_witness(member.id) and (is_last_resort or not nodes.is_draining(member.id))
    local status = is_candidate and core.request("status", member.id)
    if status and status.leader == core.info().id and is_healthy(status, is_last_resort) then
      local value = score(running_apps(status, deployed), member.id)
      if value > best_score then best, best_score = member.id, value end
    end
  end
  return best
end

-- Returns the ID of the healthy voter that runs all of this node's apps and the most additional apps, or nil
-- if there is no such voter.
local function find_successor()
  local deployed, own = fetch_settled_deployments(), core.request "status"
  if not deployed or not own then return nil end
  local ours = running_apps(own, deployed)
  -- A leak would follow the leadership, so such an app moves only at the pace of failing work.
  for _, app in ipairs(own.apps) do
    if (host.app(app.app) or {}).is_exhausted then ours[app.app] = true end
  end
  return find_best_voter(deployed, function(theirs) return count_additional(ours, theirs) end)
end

local function transfer(successor, is_urgent)
  local _, err = core.request("transfer", successor, nil, is_urgent)
  if err then core.log("warn", "cannot transfer leadership", { to = successor, err = err }) end
end

local handover -- { work, since_ms }: the healthy work that this node has given up for its drain

-- Holds up the drain until that work has kept running on the next leader, so that it can still return.
local function report_handover(is_leader)
  if not handover then return end
  if is_leader then handover.since_ms = core.now_ms() end
  local unproven
  for key in pairs(nodes.is_draining() and handover.work or {}) do
    if failing_work.is_failing(key) or core.now_ms() - handover.since_ms < PROOF_MS then unproven = key end
  end
  host.set_problem("drain_pending", "",
    unproven and ("leader-only work %s has yet to keep running on another node"):format(unproven))
  if not unproven and not nodes.is_fallback() then handover = nil end
end

-- Transfers leadership to the voter that runs the most apps, provided that it runs all apps that have
-- leader-only work on this node.
local function transfer_for_drain()
  local deployed, hooks, own = fetch_settled_deployments(), core.request "hooks", core.request "status"
  if not deployed or not hooks or not own then return end
  local ours = running_apps(own, deployed)
  local successor = find_best_voter(deployed, function(theirs)
    for _, hook in ipairs(hooks) do
      local is_leader_work = hook.event == "while_leader" and hook.state == "on"
      if is_leader_work and ours[hook.app] and not theirs[hook.app] then return 0 end
    end
    return 1 + count_additional({}, theirs)
  end)
  if not successor or not nodes.is_draining() then return end
  core.log("info", "transferring leadership because the node is draining", { to = successor })
  handover = handover or { work = failing_work.list_healthy() }
  report_handover(true)
  transfer(successor, false)
end

local function accept_drain_failure(reason)
  if not nodes.is_fallback() or nodes.is_witness() or core.is_node_stopping() then return false end
  if drain_failure and core.now_ms() - drain_failure.at_ms < RETURN_MS then return false end
  drain_failure = { version = nodes.drain_version(), reason = tostring(reason), at_ms = core.now_ms() }
  return true
end

-- The subject tells `moonkeeper drain` which command has failed. The next command tries again.
local function report_drain_failure(is_leader)
  if not drain_failure then return end
  local is_current = drain_failure.version == nodes.drain_version()
  host.set_problem("drain_failed", tostring(drain_failure.version), is_current and is_leader
    and "the leadership remains on this node, because " .. drain_failure.reason or nil)
  if not is_current then drain_failure = nil end
end

-- No leader-only work runs in the meantime, so even a rollout or a drain of the successor is no reason to
-- wait.
local function transfer_from_witness()
  -- The choice is random, because a voter that looks healthy may still fail to take over.
  local function score() return 1 + math.random() end
  local successor = find_best_voter({}, score) or find_best_voter({}, score, true)
  if not successor or not core.is_leader() then return end
  core.log("info", "transferring leadership because the node is a witness", { to = successor })
  transfer(successor, false)
end

-- A transfer that times out causes an election, which the witness may win again.
local function report_witness(leader_id)
  if not nodes.is_witness() or leader_id and leader_id ~= core.info().id then
    witness_leads_ms = nil
  elseif leader_id then
    witness_leads_ms = witness_leads_ms or core.now_ms()
  end
  local is_overdue = witness_leads_ms and core.now_ms() - witness_leads_ms >= WITNESS_ERROR_MS
  host.set_problem("witness_leads", "",
    is_overdue and "no other voter takes the leadership from this witness" or nil)
end

-- Returns true if an app has failed on this node. A local app that is merely absent is probably being added
-- host by host, which is no reason to cut the grace periods of other work short.
local function has_failed_app(deployed)
  for name in pairs(deployed) do
    if not host.app(name) then return true end
  end
  return host.state().failed_apps > 0
end

local function transfer_if_needed()
  if not find_successor() then return end
  core.sleep(CONFIRM_MS)
  local successor = find_successor()
  local deployed = successor and fetch_settled_deployments()
  if not deployed or not core.is_leader() then return end
  core.log("warn", "transferring leadership to a node that runs more applications", { to = successor })
  transfer(successor, has_failed_app(deployed))
end

-- Returns a voter on which the work, an element of failing_work.list_due(), has yet to be tried, or nil.
local function find_untried_voter(work, deployed, ours)
  local successor = find_best_voter(deployed, function(theirs, id)
    for name in pairs(ours) do
      if not theirs[name] then return 0 end
    end
    return work.is_untried(id) and 1 or 0
  end)
  for _, member in ipairs(core.members()) do
    local is_wanted = member.voter and not member.is_self and work.is_untried(member.id)
    if not successor and is_wanted and nodes.fail_drain(member.id, work.reason) then successor = member.id end
  end
  return successor
end

local function has_untried_voter(work)
  for _, member in ipairs(core.members()) do
    local is_candidate = member.voter and member.online and not nodes.is_witness(member.id)
    if is_candidate and work.is_untried(member.id) then return true end
  end
  return false
end

local function transfer_failing_work(due)
  local deployed, own = fetch_settled_deployments(), core.request "status"
  if not deployed or not own then return end
  local successor, steps_down
  for _, work in ipairs(due) do
    -- This runs throughout a pause, when there is usually no reason to ask the voters.
    if not successor and has_untried_voter(work) then
      successor = find_untried_voter(work, deployed, running_apps(own, deployed))
    end
    steps_down = steps_down or work.steps_down
  end
  if not successor then return failing_work.end_round(steps_down) end
  -- A retry may have begun while the voters were asked.
  if not (failing_work.list_due()[1] and failing_work.offer(successor) and core.is_leader()) then return end
  core.log("warn", "transferring leadership because leader-only work keeps failing", { to = successor })
  transfer(successor, false)
end

-- Returns a summary of the term, the app state and the online voters. A leadership transfer is most likely to
-- be needed after this summary changes.
local function describe_situation(term)
  local state = host.state()
  local parts = { term, state.reloads, state.deployments, state.failed_apps }
  for _, member in ipairs(core.members()) do
    local is_available = member.online and member.voter and not nodes.is_draining(member.id)
    if is_available then parts[#parts + 1] = member.id end
  end
  return table.concat(parts, " ")
end

nodes.watch(host.notify)
core.handle(nodes.DRAIN_TOPIC, accept_drain_failure)

local function step_as_leader(status)
  if nodes.is_witness() then
    transfer_from_witness()
    return POLL_MS
  elseif nodes.is_draining() and not drain_failure then
    transfer_for_drain()
    return DRAIN_RETRY_MS
  end
  local due = failing_work.list_due()
  if due[1] then transfer_failing_work(due) end
  local current = describe_situation(status.term)
  if current ~= situation then
    situation, backoff = current, loop.backoff(CHECK_MAX_MS)
  elseif backoff:remaining_ms() > 0 then
    return backoff:remaining_ms()
  else
    transfer_if_needed()
  end
  return backoff:postpone()
end

return function()
  local status = core.status()
  report_witness(status.leader_id)
  report_drain_failure(status.leader_ready)
  local has_failing_work = failing_work.update(status)
  report_handover(status.role == "leader" or not status.leader_id)
  local delay_ms = status.leader_ready and step_as_leader(status) or nil
  if has_failing_work or witness_leads_ms or handover then return POLL_MS end
  return delay_ms
end
