-- Performs this node's rollout steps for one app. Each step is derived from the replicated rollout state,
-- and every command is idempotent, so a request with an unknown outcome is simply repeated.
local ask_for_delay = require("moonkeeper.apps.trial").ask_for_delay
local core = require "moonkeeper.core"
local format_failure = require("moonkeeper.apps.trial").format_failure
local host = require "moonkeeper.apps.host"
local loop = require "moonkeeper.apps.loop"
local roster = require "moonkeeper.job.roster"
local succession = require "moonkeeper.succession"

-- Minimum time that a new version must run on this node before the next node switches to that version.
local SOAK_MS = 1000
local SAVE_POLL_MS, SAVE_MAX_MS = 10, 10000 -- for the positions of new commit hooks
local JUDGE_MS = 500 -- interval at which the app's work is judged
local HOOKS_MAX_MS = 120000 -- limit for the first calls of state hooks, which may have no timeout
local REPORTS_PER_TIMEOUT = 5

local NODE = core.info().id
local INCARNATION = ("%016x"):format(math.random(0))

-- The field `trial` is { id, loaded_ms, reported_ms, reported_state, failure, delay, work, waited_ms } for
-- the latest rollout. `delay` is the app's reason to postpone the confirmation, `work` is a roster.Trial if
-- this node judges the app's work, and `waited_ms` is when added work was last seen to wait for removed work.
local Participant = {}
Participant.__index = Participant

function Participant.new(instance)
  return setmetatable({ instance = instance, trial = {} }, Participant)
end

-- Proposes a rollout command. Returns true if the command was applied.
function Participant:send(rollout, command, args)
  args.name, args.id = self.instance.name, rollout.id
  return core.request("propose", "mk.apps", command, args) ~= nil
end

-- Like send(), but does nothing if a command has already been applied since the rollout was last read.
function Participant:send_once(rollout, command, args)
  rollout.is_answered = rollout.is_answered or self:send(rollout, command, args)
end

-- Returns the connected members in rollout order. The leader is last, so that leader-only work is not
-- interrupted until the other nodes have run the new version successfully.
local function plan_order()
  local order, status = core.array {}, core.status()
  for _, peer in ipairs(status.peers) do
    if peer.online and peer.id ~= status.leader_id then
      order[#order + 1] = peer.id
    end
  end
  order[#order + 1] = status.leader_id
  return order
end

local function find_self(rollout)
  for _, node in ipairs(rollout.nodes) do
    if node.id == NODE then
      return node
    end
  end
  return {}
end

function Participant:request_turn(rollout, node)
  if rollout.phase == "planning" then
    self:send_once(rollout, "plan", { nodes = plan_order() })
  elseif not host.state().deployed_apps then
    if node.state == "pending" then
      self:send_once(rollout, "decline", { node = NODE })
    end
  elseif rollout.turn == true or rollout.turn == NODE then
    self:send_once(rollout, "claim", { node = NODE, incarnation = INCARNATION })
  end
end

-- Reports this node's rollout state if the state has changed or if a heartbeat is due. Returns the delay in
-- ms until the next report.
function Participant:report(rollout, state)
  local trial, interval_ms = self.trial, rollout.timeout_ms // REPORTS_PER_TIMEOUT
  if state ~= trial.reported_state or core.now_ms() >= trial.reported_ms + interval_ms then
    if not self:send(rollout, "report", { node = NODE, state = state }) then
      return loop.RETRY_MS
    end
    trial.reported_state, trial.reported_ms = state, core.now_ms()
  end
  return math.max(1, trial.reported_ms + interval_ms - core.now_ms())
end

-- Notes the state of the work before this node switches. A later node cannot judge without that state,
-- because its previous version may not have been running yet.
function Participant:survey_work(app)
  local rollout, running, is_first = app.rollout, self.instance:app(), true
  if rollout.trial_ms == 0 then
    return nil
  end
  for _, node in ipairs(rollout.nodes) do
    if node.incarnation and node.id ~= NODE then
      is_first = false
    end
  end
  local previous = running
    and running.state == "running"
    and roster.fetch(self.instance.name, is_first)
  if not previous and not is_first and app.current then
    return nil
  end
  return { id = rollout.id, version = rollout.version, previous = app.current and previous or {} }
end

-- Loads the new version. Rollout heartbeats continue during the load, because the old version may take a long
-- time to stop.
function Participant:switch(app)
  local trial = self.trial
  local heartbeats = core.spawn_work(function()
    while self.trial == trial do
      core.sleep(self:report(app.rollout, "loading"))
    end
  end)
  local _ <close> = setmetatable({}, {
    __close = function()
      heartbeats:cancel()
    end,
  })
  trial.work = self:survey_work(app)
  local loaded, failure = self.instance:load_candidate(app.candidate)
  trial.loaded_ms, trial.failure = loaded and core.now_ms() or nil, failure
end

-- Returns the reason why the candidate version has failed its trial on this node, or nil.
function Participant:find_failure(node)
  if node.incarnation ~= INCARNATION then
    return "the node crashed or was restarted during the trial"
  end
  if not self.trial.loaded_ms then
    return nil
  end
  local app = self.instance:app()
  if not app then
    return "the app was stopped during the trial"
  end
  return app.last_error or app.failure
end

-- Rejects the candidate version. The accepted version is restored even if the cluster cannot be reached.
function Participant:reject(app)
  self:send_once(app.rollout, "fail", { reason = format_failure(NODE, self.trial.failure) })
  self.instance:converge(app.current)
  return loop.RETRY_MS
end

-- A hook that is slow, or that waits for a slow one, could otherwise fail only after the trial.
function Participant:find_hook_delay(rollout, loaded_ms)
  if rollout.trial_ms == 0 or core.now_ms() >= loaded_ms + HOOKS_MAX_MS then
    return nil
  end
  local app = self.instance:app()
  if app and app.has_untried_hooks then
    return "its hooks have not yet handled the present state"
  end
end

-- Returns true if a node is online but has not switched. After the trial period, it can switch only once the
-- rollout has ended, so a wait for its work would never end.
local function has_missed_rollout(rollout, id)
  for _, node in ipairs(rollout.nodes) do
    if node.id == id and node.incarnation then
      return false
    end
  end
  for _, member in ipairs(core.members()) do
    if member.id == id then
      return member.online
    end
  end
  return false
end

-- Returns a succession.Obstacle if added or edited work waits for the work of the previous version.
local function find_conflict(app)
  for _, work in ipairs(host.leader_work()) do
    if work.app == app and work.is_declared and work.awaits_predecessor then
      return { node = NODE, reason = ("the previous run of %s has not ended"):format(work.name) }
    end
  end
  return succession.find_any_conflict(app)
end

-- The time limit of the calls leaves room for the next heartbeat.
function Participant:consult_app(rollout)
  local trial, work, timeout_ms = self.trial, self.trial.work, math.max(1, rollout.timeout_ms // 6)
  if not trial.loaded_ms or trial.reported_state == "confirmed" or trial.failure then
    return
  end
  -- The trial period counts from the time at which the added work may start.
  local has_begun = rollout.phase == "trial" or rollout.phase == "confirming"
  local conflict = has_begun and rollout.trial_ms > 0 and find_conflict(self.instance.name)
  if conflict then
    trial.waited_ms = core.now_ms()
  end
  local is_extended = trial.waited_ms and core.now_ms() < trial.waited_ms + rollout.trial_ms
  local delay
  if work then
    local is_confirming = rollout.phase == "confirming" and not is_extended
    work.began_ms = has_begun and not conflict and (work.began_ms or core.now_ms()) or nil
    work.ended_ms = is_confirming and (work.ended_ms or core.now_ms()) or nil
    trial.failure, delay = roster.judge(self.instance.name, work, timeout_ms)
  end
  if rollout.phase ~= "confirming" then
    return
  end
  if conflict then
    delay = not has_missed_rollout(rollout, conflict.node) and conflict.reason or nil
  elseif is_extended then
    delay = "the added work has not run for the trial period yet"
  end
  delay = delay
    or self:find_hook_delay(rollout, trial.loaded_ms)
    or ask_for_delay(self.instance.name, timeout_ms)
  if delay and delay ~= trial.delay then
    core.log("info", "extending the trial", { name = self.instance.name, reason = delay })
  end
  trial.delay = delay
end

function Participant:report_progress(rollout)
  local loaded_ms = self.trial.loaded_ms
  local soak_ms = loaded_ms and loaded_ms + math.min(SOAK_MS, rollout.trial_ms) - core.now_ms()
    or loop.RETRY_MS
  -- The trial must not begin while a transfer keeps the new version's leader-only work from running.
  if self.trial.reported_state == "loading" and host.state().is_transferring then
    soak_ms = math.max(soak_ms, loop.RETRY_MS)
  end
  -- Once the deployment has succeeded, a new commit hook must not miss entries because of a crash.
  local app = self.instance:app()
  if app and app.has_unsaved_hooks and loaded_ms and core.now_ms() < loaded_ms + SAVE_MAX_MS then
    soak_ms = math.max(soak_ms, SAVE_POLL_MS)
  end
  if soak_ms > 0 then
    return math.min(soak_ms, self:report(rollout, "loading"))
  end
  if self.trial.delay then
    return math.min(loop.RETRY_MS, self:report(rollout, "running"))
  end
  local delay_ms = self:report(rollout, rollout.phase == "confirming" and "confirmed" or "running")
  return self.trial.work and math.min(delay_ms, JUDGE_MS) or delay_ms
end

function Participant:enter_trial(rollout)
  if self.trial.id ~= rollout.id then
    self.trial = { id = rollout.id, reported_state = "loading", reported_ms = core.now_ms() }
  end
  return self.trial
end

--- Claims and keeps this node's turn while step() is blocked by an earlier load, such as a rollback that
--- waits for a long grace period. If the node were skipped, the version could pass its trial without having
--- run on the leader.
function Participant:keep_turn(rollout)
  local node = find_self(rollout)
  if not node.incarnation then
    return self:request_turn(rollout, node)
  end
  if node.incarnation == INCARNATION then
    self:report(rollout, self:enter_trial(rollout).reported_state)
  end
end

--- Performs one step of a rollout.
---@param app table { current, candidate, rollout } from the state machine.
---@return integer delay_ms Time until the next step is due.
function Participant:step(app)
  local rollout, node = app.rollout, find_self(app.rollout)
  if not node.incarnation then
    self:request_turn(rollout, node)
    self.instance:converge(app.current)
    return loop.RETRY_MS
  end
  local trial = self:enter_trial(rollout)
  if node.incarnation == INCARNATION and not trial.loaded_ms and not trial.failure then
    self:switch(app)
  end
  self:consult_app(rollout)
  if self.trial ~= trial then
    return 0 -- keep_turn() has entered a later rollout.
  end
  trial.failure = trial.failure or self:find_failure(node)
  if trial.failure then
    return self:reject(app)
  end
  return self:report_progress(rollout)
end

return Participant
