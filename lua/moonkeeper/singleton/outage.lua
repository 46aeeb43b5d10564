-- Determines whether the work of a singleton is up on any node, and reports the health problems.
--
-- An outage begins when the holder changes or declares that it is not working. It ends when a
-- holder is stable, which means that its work has stayed up for failures.stable_ms(). The other
-- nodes question the holder only during an outage, and at the end of a trial.
--
-- A singleton can have three problems on a node:
--
--   singleton/NAME          it has no holder, keeps failing, or is slow to start or stop
--   singleton_error/NAME    its work has recently failed on this node
--   singleton_health/NAME   this node fails the health check
--
-- The parameter find_obstacle(self) returns the state that keeps this node from claiming the
-- singleton and its description, or nil.
--
-- A singleton is vacant while it has no holder, and idle while the script or an operator has
-- declared that it needs none.
--
-- update() begins an outage. monitor() then calls review() every POLL_MS, which either ends the
-- outage or chooses its problem from the holder's progress:
--
--   progress             meaning                      problem
--   nil                  there is no holder           error after NO_HOLDER_MS and the first health
--                                                     checks
--   no `working_ms`      it is starting or stopping   after DOWN_MS: warning if planned, otherwise
--                                                     error
--   `working_ms` is set  the work is up, so far       error only if failures have kept it down for
--                                                     DOWN_MS
--   `is_stable`          the work has stayed up       none; the outage ends
--
-- An outage that is not yet an error does not age during its first planned stop. The silence of an
-- online holder counts as such a stop, because a reload cannot be told from a stall.
--
-- A kept singleton (see singleton.reservation) is an error after DOWN_MS, even without a holder.
local claims = require "moonkeeper.work.claims"
local core = require "moonkeeper.core"
local failures = require "moonkeeper.singleton.failures"
local find_member = require "moonkeeper.util.find_member"
local keys = require "moonkeeper.singleton.keys"
local nodes = require "moonkeeper.api.cluster.nodes"
local phase = require "moonkeeper.singleton.phase"
local raft = require "moonkeeper.api.raft"
local report = require "moonkeeper.singleton.report"
local reservation = require "moonkeeper.singleton.reservation"
local rivals = require "moonkeeper.singleton.rivals"
local starts = require "moonkeeper.singleton.starts"
local succession = require "moonkeeper.singleton.succession"
local task = require "moonkeeper.api.task"

---@class singleton.Outage
---@field since_ms integer Start of the outage.
---@field hidden_ms integer? Time before that for which the work turned out to have been hanging.
---@field held_ms integer When the singleton last had a holder, or was vacant as planned.
---@field cause string? Why the outage is not a planned one.
---@field is_delayed boolean? True while singleton.starts keeps the work from starting.
---@field has_nonmember boolean? True once a holder that is not a member has been reported.
---@field is_error boolean? True while an error is reported.
---@field last_answer { token: integer, up_ms: integer? }? From the latest progress of a holder.
---@field planned_stop { token: integer, down_ms: integer }? The first one, and the downtime before it.
---@field appears_up boolean? True if the work is up, and no earlier attempt casts doubt on it.

--- The fields of a singleton that this module maintains.
---@class outage.Fields
---@field first_check pending_checks.Check Ends with the first review of the singleton.
---@field outage singleton.Outage?
---@field stable_token integer? Token of the holder that was last found stable.
---@field stable_node string? Node of that holder.
---@field active_ms integer When this node last held the singleton or left it to another node.
---@field unfit_due_ms integer? Time from which the failing health check is reported.
---@field reported_reason string? Failure of the health check that is being reported.

local DOWN_MS = 10000 -- duration after which any outage is reported
local POLL_MS = 250
local MEMBERS_POLL_MS = 5000
-- A problem is reported if the singleton has had no holder for this period plus the time required
-- for health checks.
local NO_HOLDER_MS = 3000
local NO_HOLDER_REMEDY =
  "Make sure that the cluster has a quorum and that one node passes the health check"
local FAILURE_REMEDY = "Repair one of its hosts; it is retried automatically. See moonkeeper events "
  .. "for all attempts, and moonkeeper apps logs for their output"
local PLACEMENT_REMEDY = "Compare its nodes and labels settings with moonkeeper labels"
local CONFIRM_MS = 1000 -- time limit for the read that confirms a vacancy

local outages = { DOWN_MS = DOWN_MS }

local me = core.info().id

-- ---- observation --------------------------------------------------------------------------------

--- Restarts the period after which a vacancy is reported.
function outages.mark_active(self)
  self.active_ms = core.now_ms()
end

--- Returns the time that a healthy node needs to pass its first health checks.
function outages.rise_ms(self)
  -- The check runs every `interval_ms`, and must pass `rise` times in a row.
  return self.check and self.rise * self.interval_ms or 0
end

-- Returns how long the work had been up when a planned stop began, or nil.
local function find_uptime_ms(held)
  local since_ms, until_ms = held.working_since_ms, held.lease.stopping_since_ms
  if since_ms and until_ms and not held.error and not held.has_fault then
    return until_ms - since_ms
  end
end

--- Returns { working_ms, is_stable } if this node is the holder. Both are absent unless the work is
--- up. Otherwise, `was_stable` tells whether it had stayed up earlier in this tenure, and during a
--- planned stop, `uptime_ms` is the time for which it had been up.
function outages.get_progress(self)
  local held = self.current
  if not held then
    return nil
  end
  if phase.get(held) ~= "running" or held.error then
    local uptime_ms = find_uptime_ms(held)
    local was_stable = held.token == self.stable_token
      or (uptime_ms or 0) >= failures.stable_ms(self)
    return { was_stable = was_stable, uptime_ms = uptime_ms }
  end
  local working_ms = core.now_ms() - held.working_since_ms
  return { working_ms = working_ms, is_stable = working_ms >= failures.stable_ms(self) }
end

-- Returns the holder and its token as far as this node knows, or nil. Without a tenure, a key that
-- names this node is a leftover, and counts as a vacancy.
local function find_holder(self)
  if self.current then
    return me, self.current.token
  end
  local node, token = keys.get(self.name, "holder")
  if node ~= nil and node ~= me then
    return tostring(node), token
  end
end

-- Returns the holder's progress, or nil if it does not answer. A holder that runs an app with
-- another name cannot tell, and is assumed to work.
local function fetch_progress(self, node)
  if node == me then
    return outages.get_progress(self)
  end
  local answer = rivals.ask(self, node)
  if answer.progress or answer.state == "unreachable" then
    return answer.progress
  end
  return { is_stable = answer.state == "running" or answer.state == "absent" }
end

-- Returns why the work on this node ended unexpectedly, or nil.
local function find_fault(self, held)
  if held.error and held.error.is_from_fail then
    return ("it has failed on %s: %s"):format(me, held.error.text)
  end
  if not self.healthy then
    return ("%s has become unhealthy: %s"):format(me, self.check_failure)
  end
  local stop_error = held.lease.stop_error
  if stop_error and stop_error.code == "fenced" then
    return me .. " has lost its lease"
  end
end

--- Returns true if this node is the holder and its work has stayed up. Commands and trials rely on
--- this.
function outages.has_stayed_up(self)
  return self.current ~= nil and self.outage == nil and not self.is_idle
end

-- Returns true if the holder is the one that was last found stable, and nothing suggests that it
-- has stopped.
local function is_still_stable(self, node, token)
  if not node or token ~= self.stable_token then
    return false
  end
  if self.current then
    return outages.get_progress(self).working_ms ~= nil
  end
  return find_member(node) ~= nil
end

--- Begins an outage unless the holder that was last found stable is still working.
function outages.update(self)
  local held = self.current
  local node, token = find_holder(self)
  if is_still_stable(self, node, token) then
    return
  end
  if self.is_idle then
    self.stable_node = nil -- The next start is not a failover.
  end
  if self.is_idle and not node then
    return
  end
  self.outage = self.outage or { since_ms = core.now_ms(), held_ms = core.now_ms() }
  self.outage.is_delayed = starts.find_delay(self) ~= nil
  if held then
    local fault = find_fault(self, held)
    held.has_fault = held.has_fault or fault ~= nil
    self.outage.cause = fault or self.outage.cause
  end
end

--- Begins an outage if the holder is offline or answers that its work is not stable. Its key does
--- not show a loss of power, because the key remains until the lease expires.
function outages.verify_holder(self)
  local node = find_holder(self)
  local member = node and find_member(node)
  if not member then
    return -- update() has seen this.
  end
  -- If an online holder does not answer, only the link to it may have failed.
  local progress = member.online and fetch_progress(self, node)
  if not member.online or progress and not progress.is_stable then
    self.stable_token = nil
    outages.update(self)
    self.unsettled:set()
  end
end

local function format_members()
  local ids = {}
  for i, member in ipairs(core.members()) do
    ids[i] = member.id
  end
  return table.concat(ids, " ")
end

--- Runs forever, and calls on_change() after each change of the membership. When an operator
--- removes the holder's node, the error about an unreachable member ends although the work is still
--- down. No key changes, so nothing else would begin the outage.
function outages.watch_members(on_change)
  while true do
    local before = format_members()
    task.sleep(MEMBERS_POLL_MS)
    if format_members() ~= before then
      on_change()
    end
  end
end

-- ---- problems -----------------------------------------------------------------------------------

local function get_node_health()
  return core.request "health" or {}
end

local function is_removed_by_deployment(self)
  if not self.is_declared then
    return false
  end
  local obstacle = succession.find_obstacle(self)
  return obstacle and obstacle.is_removed
end

-- Returns why the holder key names this node although the app is not the holder, and the remedy.
local function explain_stale_key(self)
  local status = core.request "status"
  local other = status and claims.find_singleton_app(status, core.info().app, self.name)
  if other then
    return ("the app %s also uses that name"):format(other), claims.SINGLETON_REMEDY
  end
  return "the lease of a previous process has not expired yet", "Wait until the lease expires"
end

-- Returns the problem of a confirmed vacancy. `has_stale_key` is true if the holder key still names
-- this node.
local function describe_vacancy(self, find_obstacle, has_stale_key)
  local state, reason = find_obstacle(self)
  local remedy = NO_HOLDER_REMEDY
  if self.user and not nodes.has_account(me, self.user) then
    remedy = ("On each host, run: systemctl enable --now moonkeeper-runner@%s.socket"):format(
      self.user
    )
  elseif starts.find_delay(self) then
    remedy = "Check whether it exhausts the hosts' memory. To retry, run moonkeeper singletons start "
      .. self.name
  elseif state == "backoff" and failures.get(self, me) then
    remedy = FAILURE_REMEDY
  elseif state == "excluded" or state == "draining" then
    remedy = PLACEMENT_REMEDY
  elseif not state and has_stale_key then
    reason, remedy = explain_stale_key(self)
  end
  return {
    remedy = remedy,
    cause = ("singleton %s is not running on any node; on this node, %s"):format(
      self.name,
      reason or "its lease is unavailable"
    ),
  }
end

-- Returns a problem if the singleton appears to have no holder. The local copy of the holder key
-- alone is insufficient, because a node with a hung disk or without a leader does not learn of a
-- new holder.
local function find_missing_holder(self, find_obstacle)
  local key = keys.path(self.name, "holder")
  local record = raft.query("kv", "get", { key = key }, { timeout_ms = CONFIRM_MS })
  if self.current then
    return nil
  end
  if not record then
    -- The read has failed, which proves nothing unless this node is known to have no leader.
    if get_node_health().has_leader ~= false then
      return nil
    end
    return {
      cause = ("singleton %s may not be running; this node has no leader"):format(self.name),
      remedy = NO_HOLDER_REMEDY,
    }
  end
  local is_held_elsewhere = record.value and record.value ~= me
  if is_held_elsewhere or is_removed_by_deployment(self) then
    return nil
  end
  return describe_vacancy(self, find_obstacle, record.value == me)
end

local function describe_outage(self, cause)
  return {
    cause = ("singleton %s is not working on any node; %s"):format(self.name, cause),
    remedy = FAILURE_REMEDY,
  }
end

-- The error outlasts a restart of the work, or work that keeps crashing would clear it each time.
local function describe_retry(self, cause)
  return {
    cause = ("singleton %s has been started again, but has yet to stay up; %s"):format(
      self.name,
      cause
    ),
    remedy = FAILURE_REMEDY,
  }
end

local function describe_start(held)
  if held and held.detail then
    return "still starting; " .. held.detail
  end
  return "still starting"
end

-- Returns the problem of a planned start or stop on this node. A stop is limited by the grace
-- period.
local function describe_transition(self, held)
  local text = describe_start(held)
  if phase.is_stopping(held) then
    text = "still stopping"
  elseif core.now_ms() - held.starting_since_ms >= self.start_ms then
    return describe_outage(self, "it is " .. text)
  end
  return {
    severity = "warning",
    cause = ("singleton %s is %s"):format(self.name, text),
    remedy = "Wait, or see the log of this host",
  }
end

-- Returns the problem of a singleton that a node has kept, or nil. Unlike other planned stops, this
-- one has failed, and no other node may take over. Also sets the cause of the outage.
local function describe_kept(self, outage)
  local kept = reservation.get(self.name)
  if not kept or not kept.is_kept then
    return nil
  end
  -- The cause outlasts the reservation, so that the error continues until the work is up.
  outage.cause = ("it was kept on %s, where %s has not stopped"):format(
    kept.node,
    table.concat(kept.remains, ", ")
  )
  local problem = describe_outage(self, outage.cause)
  problem.remedy = ("Find what delays its restart on %s, such as a job that the node waits for"):format(
    kept.node
  )
  return problem
end

local function is_holder_overdue(self, outage, now_ms)
  local limit_ms = NO_HOLDER_MS + outages.rise_ms(self)
  return now_ms - math.max(outage.held_ms, self.active_ms) >= limit_ms
end

-- Returns the problem of an outage, or nil if none is due. `progress` is nil during a vacancy.
local function find_problem(self, outage, progress, find_obstacle)
  local now_ms = core.now_ms()
  local working_ms = progress and progress.working_ms
  -- The time for which the current attempt has been up is left out, so an attempt that appears to
  -- work neither raises the error nor clears it. If the outage began 11 s ago and the work has been
  -- up for 1.5 s, it counts as down for 9.5 s.
  local down_ms = now_ms - (working_ms or 0) - outage.since_ms + outage.hidden_ms
  local is_long = down_ms >= DOWN_MS
  local kept_problem = is_long and describe_kept(self, outage)
  if kept_problem then
    return kept_problem
  end
  if not progress and is_holder_overdue(self, outage, now_ms) then
    local problem = find_missing_holder(self, find_obstacle)
    -- That call yields, so a holder may have appeared, to which the rules below apply.
    if problem or not find_holder(self) then
      return problem
    end
  end
  local is_reportable = is_long or outage.is_error
  if outage.cause and is_reportable and working_ms then
    return describe_retry(self, outage.cause)
  elseif outage.cause and is_reportable then
    return describe_outage(self, outage.cause)
  end
  -- The cases after this one concern a holder whose work is starting or stopping.
  if not progress or working_ms then
    return nil
  end
  if outage.is_error then
    return describe_outage(self, "it is " .. describe_start(self.current))
  end
  if is_long and self.current and not outages.get_progress(self).working_ms then
    return describe_transition(self, self.current)
  end
end

-- A node whose view is out of date leaves the report to the others.
local function is_lagging()
  local status = get_node_health()
  return status.has_leader and status.is_stale
end

-- Returns the problem of a holder that is not a member, once its lease should have expired. The
-- lease of a removed member does expire, but a key that was written by hand may have none.
local function describe_nonmember(self, outage, node)
  if core.now_ms() - outage.held_ms < math.max(DOWN_MS, self.ttl_ms) + NO_HOLDER_MS then
    return nil
  end
  -- A lagging node may merely have missed a new member. Once reported, the problem does not come
  -- and go.
  if not outage.has_nonmember and is_lagging() then
    return nil
  end
  outage.has_nonmember = true
  return {
    cause = ("singleton %s is held by %s, which is not a member"):format(self.name, node),
    remedy = "If the work is not running, delete the key " .. keys.path(self.name, "holder"),
  }
end

-- A holder whose app restarts reserves the singleton until the app's other work has stopped.
local function is_planned_vacancy(self, outage)
  return reservation.get(self.name) ~= nil and not outage.cause and not outage.is_error
end

-- Records that the holder on `node` is stable.
local function end_outage(self, node, token)
  local has_moved_here = node == me and self.stable_node and self.stable_node ~= me
  if has_moved_here then
    report.failover(self, self.stable_node)
  end
  self.outage = nil
  self.stable_token = token
  self.stable_node = node
  if node == me then
    failures.clear(self)
  end
end

-- Updates an outage that continues, and returns its problem, if any. `node` is the holder, or nil.
local function review_ongoing(self, outage, node, progress, find_obstacle)
  local failure = failures.describe_latest(self, keys.recovery_index(self))
  outage.cause = failure or outage.cause
  outage.hidden_ms = math.max(outage.hidden_ms or 0, failures.hidden_ms(self))
  -- Work that appears to be up is doubted only if an earlier attempt has failed.
  outage.appears_up = progress and progress.working_ms and not failure
  if outage.appears_up then
    outage.is_error = false
    return nil
  end
  local problem = find_problem(self, outage, progress, find_obstacle)
  local is_held_elsewhere = node and node ~= me
  if problem and is_held_elsewhere and is_lagging() then
    return nil
  end
  outage.is_error = problem and problem.severity ~= "warning"
  if outage.is_error then
    problem.remedy = nodes.suggest_undrain(self, problem.remedy)
  end
  return problem
end

-- Returns how long the holder's work had been up if it is in a planned stop, and otherwise nil. An
-- app that is being reloaded does not answer, so its last answer is kept.
local function observe_planned_stop(outage, node, token, progress)
  if progress then
    outage.last_answer = { token = token, up_ms = progress.working_ms or progress.uptime_ms }
    return progress.uptime_ms
  end
  local member, answer = find_member(node), outage.last_answer
  return member and member.online and answer and answer.token == token and answer.up_ms or nil
end

-- Repaired work may be stopped before it is stable, which must not raise an error about its earlier
-- failures. The outage therefore does not age during a planned stop. That applies only once,
-- because a series of stops would hide it.
local function discount_planned_stop(outage, token, uptime_ms)
  local now_ms = core.now_ms()
  outage.planned_stop = outage.planned_stop
    or { token = token, down_ms = math.max(0, now_ms - uptime_ms - outage.since_ms) }
  if outage.planned_stop.token == token then
    outage.since_ms = now_ms - outage.planned_stop.down_ms
  end
end

-- Ends the outage or returns its problem, if any.
local function review(self, outage, find_obstacle)
  local node, token = find_holder(self)
  if node and not find_member(node) then
    -- Neither the vacancy nor the time that failures can explain begins until the lease has
    -- expired.
    outages.mark_active(self)
    outage.since_ms = core.now_ms()
    return describe_nonmember(self, outage, node)
  end
  local progress = node and fetch_progress(self, node)
  if node or is_planned_vacancy(self, outage) then
    outage.held_ms = core.now_ms()
  end
  local uptime_ms = node and observe_planned_stop(outage, node, token, progress)
  if uptime_ms and outage.cause and not outage.is_error then
    discount_planned_stop(outage, token, uptime_ms)
  end
  if node and not progress then
    return nil -- The node itself reports an unreachable member.
  end
  if progress and progress.is_stable then
    end_outage(self, node, token)
  elseif progress and progress.was_stable and token ~= self.stable_token then
    -- The work has recovered between two polls, so this is a new outage.
    end_outage(self, node, token)
    self.outage = { since_ms = core.now_ms(), held_ms = core.now_ms() }
  elseif self.is_idle then
    self.outage = nil
  elseif self.wait_reason then
    -- A wait for another version of the app has its own report, so the outage does not age during
    -- it.
    outage.since_ms = core.now_ms()
    outage.held_ms = core.now_ms()
  else
    return review_ongoing(self, outage, node, progress, find_obstacle)
  end
end

-- A failure under another version, which may have been rejected for it, says nothing about the
-- host.
local function describe_failure(self)
  local failure = failures.get_recent(self)
  if not failure or failure.app_version ~= core.info().app_version then
    return nil
  end
  return {
    severity = "warning",
    cause = ("singleton %s has failed on this node: %s"):format(self.name, failure.reason),
    remedy = "See moonkeeper apps logs, repair the host, and then run moonkeeper singletons reset "
      .. self.name,
  }
end

-- Returns why this node fails the health check, or nil if it passes or is not needed.
local function find_unfit_reason(self)
  if self.healthy or self.is_declared_idle or not nodes.is_synced() then
    return nil
  end
  return nodes.allows(self) and self.check_failure or nil
end

-- Returns the warning about a failing health check, or nil. The warning is delayed, so that a node
-- that has just started can pass its first checks.
local function review_health(self)
  local reason = find_unfit_reason(self)
  self.reported_reason = nil
  if not reason then
    self.unfit_due_ms = nil
    return nil
  end
  if not self.unfit_due_ms then
    -- A node needs `rise` checks to become healthy, and gets one more interval as a margin.
    self.unfit_due_ms = core.now_ms() + (self.rise + 1) * self.interval_ms
  end
  if core.now_ms() < self.unfit_due_ms then
    return nil
  end
  self.reported_reason = reason
  return {
    severity = "warning",
    remedy = self.remedy or "Repair the host, or exclude it with `nodes`",
    cause = ("this node cannot hold %s: %s"):format(self.description or self.title, reason),
  }
end

-- ---- the monitoring task ------------------------------------------------------------------------

local function set_problem(key, problem)
  if problem then
    core.health.report(key, problem)
  else
    core.health.clear(key)
  end
end

--- Returns true if monitor() has something to follow, in which case `self.unsettled` must be set.
function outages.is_unsettled(self)
  return self.outage ~= nil
    or self.unsaved_change ~= nil -- This node's failure record has yet to be written.
    or failures.penalty(self, me) > 0 -- The work has recently failed here.
    or find_unfit_reason(self) ~= self.reported_reason
end

--- Runs forever. Calls on_change(self) when an outage, a delay or the penalty for a failure ends.
function outages.monitor(self, find_obstacle, on_change)
  local outage_key = "singleton/" .. self.name
  local failure_key = "singleton_error/" .. self.name
  local health_key = "singleton_health/" .. self.name
  local _ <close> = setmetatable({}, {
    __close = function()
      for _, key in ipairs { outage_key, failure_key, health_key } do
        core.health.clear(key)
      end
    end,
  })
  -- A new version declares its singletons before the old one stops, and has observed nothing since.
  if self.outage then
    self.outage.since_ms = core.now_ms()
    self.outage.held_ms = core.now_ms()
  end
  local first <close> = self.first_check
  while self.unsettled:wait() do
    local outage = self.outage
    local unsaved = self.unsaved_change
    local problem = outage and review(self, outage, find_obstacle)
    set_problem(outage_key, problem)
    first:update(problem ~= nil or not self.outage or self.outage.appears_up)
    set_problem(failure_key, describe_failure(self))
    set_problem(health_key, review_health(self))
    if not outages.is_unsettled(self) then
      self.unsettled:clear()
    end
    local has_delay_ended = outage and outage.is_delayed and not starts.find_delay(self)
    local has_settled = not self.unsettled.is_set
    if self.outage ~= outage or has_delay_ended or has_settled then
      on_change(self)
    end
    task.sleep(POLL_MS)
    -- A change of this node's failure record that has been pending since the last poll is written
    -- now.
    if self.unsaved_change == unsaved then
      failures.save(self)
    end
  end
end

return outages
