-- Control loop that transfers the leadership. The leader is in the first of these states that applies:
--
--   witness    hands over to any other kind of voter at once, and is never a successor
--   draining   hands over at once, unless it has taken back work that fails on the other nodes
--   mistimed   its wall clock is wrong; hands over at once to a voter that has the majority's time
--   failing    its leader-only work fails, or it lacks an app that another voter runs
--   settled    compares its apps with those of the other voters now and then
--
-- A failing leader hands over to the eligible voter that was tried longest ago; once each has had a turn, at
-- most once per interval. An eligible voter is healthy, and runs every app that works on the leader.
local core = require "moonkeeper.core"
local failing_work = require "moonkeeper.apps.failing_work"
local host = require "moonkeeper.apps.host"
local loop = require "moonkeeper.apps.loop"
local nodes = require "moonkeeper.job.nodes"

local SHORT_INTERVAL_MS, LONG_INTERVAL_MS, FORGET_MS, NEVER = 30000, 300000, 600000, -math.huge
local PATIENCE_MS = 10000 -- A shorter failure is no reason to restart healthy work.
local CONFIRM_MS = 2000 -- Nodes do not start or reload their apps simultaneously.
local RETRY_MS, CHECK_MAX_MS = 1000, 30000
local RETURN_MS = 30000 -- least interval at which the leadership returns during one drain
local PROOF_MS = 2000 -- time for which leader-only work must run elsewhere before a drain completes
local POLL_MS = 250
local WITNESS_ERROR_MS = 10000
local CLOCK_ERROR_MS = 10000 -- time for a mistimed leader to hand over before that is an error

local situation, backoff -- for the comparisons of a settled leader
local retry_due_ms = 0 -- for those of a failing leader
local missing -- like an element of failing_work.list_failures(), while this leader lacks an app
local drain_failure -- { version, reason, at_ms } if this node has agreed to lead despite its drain
local witness_leads_ms -- since when this node has been both a witness and the leader
local mistimed_ms -- since when this node has led with a wrong wall clock

local function is_healthy(status, is_last_resort)
  for _, problem in ipairs(status.problems) do
    local is_tolerated = is_last_resort and problem.code == "app_failed"
    if problem.severity == "critical" and not is_tolerated then
      return false
    end
  end
  if not is_last_resort and core.clock_error_ms(status.wall_ms) ~= 0 then
    return false
  end
  return status.role == "follower" and not status.disk.full
end

-- Returns the set of apps that a status reply lists as running, and their number. Removed apps that are
-- still stopping are ignored.
local function running_apps(status, deployed)
  local apps, count = {}, 0
  for _, app in ipairs(status.apps) do
    local is_wanted = app.kind ~= "eval" and (app.kind ~= "deployed" or deployed[app.app])
    if is_wanted and app.state ~= "failed" then
      apps[app.app], count = true, count + 1
    end
  end
  return apps, count
end

-- Returns the deployed apps, indexed by name, or nil if a rollout may be in progress.
local function fetch_settled_deployments()
  if host.state().deployments == 0 then
    return {}
  end
  local apps = core.request("query", "mk.apps", "list")
  for _, app in pairs(apps or {}) do
    if app.rollout then
      return nil
    end
  end
  return apps
end

-- Returns the other healthy voters that run the set of `required` apps, as { id, apps, count }, starting
-- with the one that runs the most. A last resort may be draining, or have a failed app or a wrong clock.
local function list_voters(deployed, required, is_last_resort)
  local voters = {}
  for _, member in ipairs(core.members()) do
    local is_candidate = member.voter
      and member.online
      and not member.is_self
      and not nodes.is_witness(member.id)
      and (is_last_resort or not nodes.is_draining(member.id))
    local status = is_candidate and core.request("status", member.id)
    if status and status.leader == core.info().id and is_healthy(status, is_last_resort) then
      local apps, count = running_apps(status, deployed)
      for name in pairs(required) do
        is_candidate = is_candidate and apps[name]
      end
      if is_candidate then
        table.insert(voters, { id = member.id, apps = apps, count = count })
      end
    end
  end
  table.sort(voters, function(a, b)
    return a.count > b.count
  end)
  return voters
end

local function transfer(successor, level, reason, is_urgent)
  if not core.is_leader() then
    return
  end
  core.log(level, "transferring leadership", { to = successor, reason = reason })
  local _, err = core.request("transfer", successor, nil, is_urgent or false)
  if err then
    core.log("warn", "cannot transfer leadership", { to = successor, err = err })
  end
end

local handover -- { work, since_ms }: the healthy work that this node has given up for its drain

-- Holds up the drain until that work has kept running on the next leader, so that it can still return.
local function report_handover(is_leader)
  if not handover then
    return
  end
  if is_leader then
    handover.since_ms = core.now_ms()
  end
  local unproven
  for _, key in ipairs(nodes.is_draining() and handover.work or {}) do
    if failing_work.is_failing(key) or core.now_ms() - handover.since_ms < PROOF_MS then
      unproven = key
    end
  end
  host.set_problem(
    "drain_pending",
    "",
    unproven and ("leader-only work %s has yet to keep running on another node"):format(unproven)
  )
  if not unproven and not nodes.is_fallback() then
    handover = nil
  end
end

-- Returns the voter that runs the most apps, provided that it runs all apps that have leader-only work on
-- this node. Otherwise, returns nil.
local function find_successor()
  local deployed, hooks, own =
    fetch_settled_deployments(), core.request "hooks", core.request "status"
  if not deployed or not hooks or not own then
    return nil
  end
  local ours, required = running_apps(own, deployed), {}
  for _, hook in ipairs(hooks) do
    if hook.event == "while_leader" and hook.state == "on" then
      required[hook.app] = ours[hook.app]
    end
  end
  return list_voters(deployed, required)[1]
end

local function transfer_for_drain()
  local successor = find_successor()
  if not successor or not nodes.is_draining() then
    return
  end
  handover = handover or { work = failing_work.list_healthy() }
  report_handover(true)
  -- Unless the work fails here too, past turns must not delay its trial of the others, nor its return.
  if failing_work.turns and not failing_work.turns.tried[core.info().id] then
    failing_work.turns.tried = {}
    failing_work.send(successor.id)
  end
  transfer(successor.id, "info", "the node is draining")
end

local function accept_drain_failure(reason)
  if not nodes.is_fallback() or nodes.is_witness() or core.is_node_stopping() then
    return false
  end
  if drain_failure and core.now_ms() - drain_failure.at_ms < RETURN_MS then
    return false
  end
  drain_failure =
    { version = nodes.drain_version(), reason = tostring(reason), at_ms = core.now_ms() }
  return true
end

-- The subject tells `moonkeeper drain` which command has failed. The next command tries again.
local function report_drain_failure(is_leader)
  if not drain_failure then
    return
  end
  local is_current = drain_failure.version == nodes.drain_version()
  host.set_problem(
    "drain_failed",
    tostring(drain_failure.version),
    is_current
        and is_leader
        and "the leadership remains on this node, because " .. drain_failure.reason
      or nil
  )
  if not is_current then
    drain_failure = nil
  end
end

-- No leader-only work runs in the meantime, so even a rollout or a drain of the successor is no reason to
-- wait.
local function transfer_from_witness()
  local voters = list_voters({}, {})
  if not voters[1] then
    voters = list_voters({}, {}, true)
  end
  -- The choice is random, because a voter that looks healthy may still fail to take over.
  if voters[1] then
    transfer(voters[math.random(#voters)].id, "info", "the node is a witness")
  end
end

-- A transfer that times out causes an election, which the witness may win again.
local function report_witness(leader_id)
  if not nodes.is_witness() or leader_id and leader_id ~= core.info().id then
    witness_leads_ms = nil
  elseif leader_id then
    witness_leads_ms = witness_leads_ms or core.now_ms()
  end
  local is_overdue = witness_leads_ms and core.now_ms() - witness_leads_ms >= WITNESS_ERROR_MS
  host.set_problem(
    "witness_leads",
    "",
    is_overdue and "no other voter takes the leadership from this witness" or nil
  )
end

local function transfer_for_clock()
  local successor = find_successor()
  -- If all clocks have just been stepped, the voters' new times may have arrived in the meantime.
  if successor and core.clock_error_ms(core.wall_ms()) ~= 0 then
    transfer(successor.id, "warn", "the wall clock differs from that of the majority", true)
  end
end

local function check_clock(leader_id)
  local error_ms = core.clock_error_ms(core.wall_ms())
  if error_ms == 0 then
    mistimed_ms = nil
  elseif leader_id == core.info().id then
    mistimed_ms = mistimed_ms or core.now_ms()
  elseif leader_id then -- An election does not count, because this node may win it again.
    mistimed_ms = nil
  end
  local cause
  if mistimed_ms and core.now_ms() - mistimed_ms >= CLOCK_ERROR_MS then
    cause = ("no scheduled run starts: the leader's clock is %d s %s the majority"):format(
      math.abs(error_ms) // 1000,
      error_ms > 0 and "ahead of" or "behind"
    )
  end
  host.set_problem("leader_clock_wrong", "", cause)
end

-- Notes an app that only another voter runs. One that fails again soon after its restart has not recovered.
local function update_missing(ours, theirs)
  local now_ms, app = core.now_ms(), nil
  for name in pairs(theirs) do
    app = not ours[name] and name or app
  end
  if missing and now_ms - missing.since_ms - missing.lasted_ms >= PATIENCE_MS then
    missing = nil
  end
  local since_ms = missing and missing.since_ms or now_ms
  if app then
    missing = {
      app = app,
      since_ms = since_ms,
      lasted_ms = now_ms - since_ms,
      reason = ("the app %s is not running"):format(app),
    }
  end
  if missing then
    missing.is_waiting = app and missing.lasted_ms >= CONFIRM_MS
  end
end

local function list_failures()
  local failures = failing_work.list_failures()
  failures[#failures + 1] = missing
  return failures
end

-- A leader has not had its turn unless something fails on it.
local function update_turns(is_failing)
  local turns, now_ms = failing_work.turns or { failed_ms = NEVER }, core.cluster_time_ms()
  if now_ms - turns.failed_ms >= FORGET_MS then
    turns = is_failing and { tried = {} } or nil
  end
  if is_failing then
    turns.failed_ms = now_ms
  end
  if turns then
    turns.tried[core.info().id] = is_failing and now_ms or nil
  end
  failing_work.turns = turns
  failing_work.share()
end

-- Returns the interval that applies to a failure, or nil if it is no reason to move.
local function find_interval_ms(failure)
  if not failure.is_waiting then
    return nil
  end
  if failing_work.list_healthy()[1] then
    -- After the cause has ended, an app remains missing until its next restart.
    local patience_ms = PATIENCE_MS + (failure == missing and loop.BACKOFF_MAX_MS or 0)
    if failure.steps_down or failure.lasted_ms >= patience_ms then
      return LONG_INTERVAL_MS
    end
  elseif failure.steps_down or failure.lasted_ms > 0 then
    return SHORT_INTERVAL_MS
  elseif failure.is_relapse then -- The work itself is healthy between its failures.
    return LONG_INTERVAL_MS
  end
end

-- Returns the ID of the eligible voter that was tried longest ago, or nil. After the others, a node whose
-- drain is not complete takes back work that fails.
local function find_next_voter(failure, voters, tried)
  local oldest
  local function consider(id)
    if not oldest or (tried[id] or NEVER) < (tried[oldest] or NEVER) then
      oldest = id
    end
  end
  for _, voter in ipairs(voters) do
    if voter.apps[failure.app] then
      consider(voter.id)
    end
  end
  for _, member in ipairs(core.members()) do
    local is_available = member.voter and member.online and not member.is_self
    if is_available and failure ~= missing and nodes.is_fallback(member.id) then
      consider(member.id)
    end
  end
  return oldest
end

-- Gives the next voter its turn if the pace permits that. `version` is the app's, if it is deployed.
local function pass_turn(failure, interval_ms, voters, version)
  local turns, now_ms = failing_work.turns, core.cluster_time_ms()
  if version and (version.restored or version.id) > (turns.index or math.huge) then
    turns.tried = {}
  end
  local id, moved_ms = find_next_voter(failure, voters, turns.tried), turns.moved_ms
  local is_due = id and not turns.tried[id] or now_ms - (moved_ms or NEVER) >= interval_ms
  if not is_due or not (id or failure.steps_down) then
    return
  end
  turns.tried[core.info().id], turns.moved_ms, turns.index =
    now_ms, now_ms, core.status().commit_index
  if not id then
    return core.request "step_down"
  end
  turns.tried[id] = now_ms -- Otherwise, a voter that cannot take over would be chosen forever.
  if
    failing_work.send(id) and (not nodes.is_draining(id) or nodes.fail_drain(id, failure.reason))
  then
    -- A local app that is merely absent is probably being added host by host, which is no reason to cut the
    -- grace periods of other work short.
    transfer(
      id,
      "warn",
      failure.reason,
      failure == missing and (version or host.app(failure.app)) ~= nil
    )
  else
    turns.moved_ms = moved_ms
  end
end

local function transfer_if_failing()
  local deployed, own = fetch_settled_deployments(), core.request "status"
  if not deployed or not own then
    return nil
  end
  local ours = running_apps(own, deployed)
  local voters = list_voters(deployed, ours)
  update_missing(ours, voters[1] and voters[1].apps or {})
  for _, failure in ipairs(list_failures()) do -- A retry may have begun while the voters were asked.
    local interval_ms = core.is_leader() and find_interval_ms(failure)
    if interval_ms then
      pass_turn(failure, interval_ms, voters, (deployed[failure.app] or {}).current)
    end
  end
end

-- Returns a summary of the term, the app state and the online voters. A leadership transfer is most likely to
-- be needed after this summary changes.
local function describe_situation(term)
  local state = host.state()
  local parts = { term, state.reloads, state.deployments, state.failed_apps }
  for _, member in ipairs(core.members()) do
    local is_available = member.online and member.voter and not nodes.is_draining(member.id)
    if is_available then
      parts[#parts + 1] = member.id
    end
  end
  return table.concat(parts, " ")
end

nodes.watch(host.notify)
nodes.watch(function()
  local gauge =
    core.metrics.gauge("node_drained", nil, { help = "1 while the node is draining or drained." })
  if nodes.is_draining() then
    gauge:set(1)
  else
    gauge:remove()
  end
end)
core.handle(nodes.DRAIN_TOPIC, accept_drain_failure)
core.on("health_change", function(ev)
  if ev.code == "clock_skew" then
    host.notify()
  end
end, { name = "leadership" })

local function step_as_leader(status)
  local failures, is_failing = list_failures(), missing
  update_turns(failures[1] ~= nil)
  if nodes.is_witness() then
    transfer_from_witness()
    return POLL_MS
  elseif nodes.is_draining() and not drain_failure then
    transfer_for_drain()
    return RETRY_MS
  elseif mistimed_ms then
    transfer_for_clock()
    return RETRY_MS
  end
  for _, failure in ipairs(failures) do
    is_failing = is_failing or find_interval_ms(failure)
  end
  local current = describe_situation(status.term)
  if current ~= situation then
    situation, backoff = current, loop.backoff(CHECK_MAX_MS)
    backoff:postpone()
  end
  if is_failing and core.now_ms() >= retry_due_ms then
    retry_due_ms = core.now_ms() + RETRY_MS
    transfer_if_failing()
  elseif backoff:remaining_ms() == 0 then
    transfer_if_failing()
    backoff:postpone()
  end
  return (missing or failing_work.turns) and RETRY_MS or backoff:remaining_ms()
end

return function()
  local status = core.status()
  report_witness(status.leader_id)
  check_clock(status.leader_id)
  report_drain_failure(status.leader_ready)
  local has_failing_work = failing_work.update(status)
  report_handover(status.role == "leader" or not status.leader_id)
  local delay_ms
  if status.leader_ready then
    delay_ms = step_as_leader(status)
  else
    missing, retry_due_ms = nil, 0
  end
  if has_failing_work or witness_leads_ms or handover then
    return POLL_MS
  end
  return delay_ms
end
