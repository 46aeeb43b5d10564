-- Makes a singleton visible: health problems and the event history.
local core = require "moonkeeper.core"
local keys = require "moonkeeper.singleton.keys"
local nodes = require "moonkeeper.job.nodes"
local raft = require "moonkeeper.raft"
local submit_event = require "moonkeeper.history.submit"
local task = require "moonkeeper.task"

-- A problem is reported if the singleton has had no holder for this period plus the time required for health
-- checks.
local NO_HOLDER_MS = 3000
local NO_HOLDER_REMEDY = "Make sure that the cluster has a quorum and that one node passes the health check"
local PLACEMENT_REMEDY = "Compare its nodes and labels settings with moonkeeper labels, and undrain any "
  .. "node that has finished its maintenance"
local CONFIRM_MS = 1000
local INFER_MS = 2000 -- time for a holder's own record of a release to reach the other nodes

local report = {}

local me = core.info().id

-- ---- missing holder ------------------------------------------------------------------------------

-- Returns a problem if the singleton appears to have no holder. The local copy of the holder key alone is
-- insufficient, because a node with a hung disk or without a leader does not learn of a new holder.
local function find_missing_holder(self, find_obstacle)
  local record = raft.query("kv", "get", { key = keys.path(self.name, "holder") },
    { timeout_ms = CONFIRM_MS })
  if self.current or record and record.value and record.value ~= me then return nil end
  if not record then
    if (core.request "health" or {}).has_leader ~= false then return nil end
    return { cause = ("singleton %s may not be running; this node has no leader"):format(self.name),
      remedy = NO_HOLDER_REMEDY }
  end
  local state, reason = find_obstacle(self)
  local remedy = NO_HOLDER_REMEDY
  if self.user and not nodes.has_account(me, self.user) then
    remedy = ("On each host, run: systemctl enable --now moonkeeper-runner@%s.socket"):format(self.user)
  elseif state == "excluded" or state == "draining" then
    remedy = PLACEMENT_REMEDY
  elseif not state and record.value then
    reason, remedy = "the lease of a previous process has not expired yet", "Wait until the lease expires"
  end
  return { remedy = remedy, cause = ("singleton %s is not running on any node; on this node, %s")
    :format(self.name, reason or "its lease is unavailable") }
end

--- Returns true if the singleton has a holder as far as this node knows.
function report.has_holder(self)
  local node = keys.get(self.name, "holder")
  return self.current ~= nil or node ~= nil and node ~= me
end

--- Runs forever, and reports a problem while no node runs the singleton. `self.vacated` must be set whenever
--- has_holder(self) may have become false.
function report.monitor_holder(self, find_obstacle)
  local key, held_ms = "singleton/" .. self.name, core.now_ms()
  local _ <close> = setmetatable({}, { __close = function() core.health.clear(key) end })
  local limit_ms = NO_HOLDER_MS + (self.check and self.rise * self.interval_ms or 0)
  while true do
    while report.has_holder(self) do
      core.health.clear(key)
      self.vacated:clear()
      self.vacated:wait()
      held_ms = core.now_ms()
    end
    held_ms = self.is_idle and core.now_ms() or math.max(held_ms, self.active_ms)
    local problem = core.now_ms() - held_ms >= limit_ms and find_missing_holder(self, find_obstacle)
    if problem then core.health.report(key, problem) else core.health.clear(key) end
    task.sleep(NO_HOLDER_MS // 6)
  end
end

-- ---- events --------------------------------------------------------------------------------------

local function record_event(self, kind, token, event)
  event.id, event.kind = ("%s/%d"):format(kind, token), kind
  event.source, event.subject = "singleton", self.name
  submit_event(event)
end

--- Records that this node has become the holder.
function report.acquisition(self, token)
  core.log("info", "singleton acquired", { singleton = self.name, token = token })
  record_event(self, "singleton_acquired", token,
    { message = ("%s acquired the singleton %s"):format(me, self.name) })
end

--- Records that the key of another holder is gone. A holder that crashes cannot record its release, so the
--- other candidates do. The holder's own record, if there is one, replaces theirs.
---@param previous { node: string, token: integer }
function report.vacancy(self, previous)
  local event = { is_inferred = true, time_ms = core.wall_ms() - 1, -- before this node's own acquisition
    message = ("%s no longer holds the singleton %s: its lease has ended"):format(previous.node, self.name) }
  core.spawn_shared(function()
    task.sleep(INFER_MS)
    record_event(self, "singleton_released", previous.token, event)
  end)
end

--- Records that this node has released the singleton.
function report.release(self, token, reason)
  record_event(self, "singleton_released", token,
    { message = ("%s released the singleton %s: %s"):format(me, self.name, reason) })
end

--- Records the loss of the lease. The work has ended by the lease deadline, even if this node was paused and
--- detects the loss later.
function report.loss(self, token, lease)
  local late_ms = math.max(0, math.floor(core.now_ms() - lease:deadline_ms()))
  record_event(self, "singleton_released", token, { time_ms = core.wall_ms() - late_ms,
    message = ("%s lost the singleton %s: its lease was revoked or could not be renewed in time")
      :format(me, self.name) })
end

return report
