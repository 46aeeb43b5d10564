-- Records the changes of a singleton's holder in the event history.
local core = require "moonkeeper.core"
local failures = require "moonkeeper.singleton.failures"
local nodes = require "moonkeeper.api.cluster.nodes"
local submit_event = require "moonkeeper.api.history.submit"
local task = require "moonkeeper.api.task"

local INFER_MS = 2000 -- time for a holder's own record of a release to reach the other nodes

local report = {}

local me = core.info().id

-- The singletons whose latest tenure on this node has failed. The history may merge only failures
-- and the attempts that follow them, so that every other move stays visible.
local failing = setmetatable({}, { __mode = "k" })

local function record_event(self, kind, token, event)
  event.id = ("%s/%d"):format(kind, token)
  event.kind = kind
  event.token = token
  event.source = "singleton"
  event.subject = self.name
  submit_event(event)
end

--- Records that this node has become the holder.
function report.acquisition(self, token)
  core.log("info", "singleton acquired", { singleton = self.name, token = token })
  record_event(
    self,
    "singleton_acquired",
    token,
    { can_merge = failing[self], message = ("%s acquired the singleton %s"):format(me, self.name) }
  )
  failing[self] = nil
end

--- Records that the key of another holder is gone. A holder that crashes cannot record its release,
--- so the other candidates do. The holder's own record, if there is one, replaces theirs.
---@param previous { node: string, token: integer }
function report.vacancy(self, previous)
  local event = {
    is_inferred = true,
    time_ms = core.wall_ms() - 1, -- before this node's own acquisition
    holder = previous.node,
    message = ("%s no longer holds the singleton %s: its lease has ended"):format(
      previous.node,
      self.name
    ),
  }
  core.spawn_shared(function()
    task.sleep(INFER_MS)
    record_event(self, "singleton_released", previous.token, event)
  end)
end

--- Tells bundled:notify that the work has stayed up on this node, unless an operator has caused the
--- move.
function report.failover(self, previous_node)
  -- A previous node that is no longer eligible was drained or excluded on purpose.
  if self.moved_by or not nodes.is_eligible(self, previous_node) then
    return
  end
  local payload = { singleton = self.name, from = previous_node, to = me }
  -- A positive penalty means that the work has recently failed on that node.
  if failures.penalty(self, previous_node) > 0 then
    payload.failure = failures.get(self, previous_node).reason
  end
  core.emit("moonkeeper.singleton_failover", payload)
end

--- Records that this node has released the singleton.
function report.release(self, token, reason, has_failed)
  failing[self] = has_failed
  record_event(self, "singleton_released", token, {
    severity = has_failed and "error" or nil,
    can_merge = has_failed,
    message = ("%s released the singleton %s: %s"):format(me, self.name, reason),
  })
end

--- Records the loss of the lease. The work has ended by the lease deadline, even if this node was
--- paused and detects the loss later.
function report.loss(self, token, lease)
  local late_ms = math.max(0, math.floor(core.now_ms() - lease:deadline_ms()))
  record_event(self, "singleton_released", token, {
    time_ms = core.wall_ms() - late_ms,
    message = ("%s lost the singleton %s"):format(me, self.name),
    lapse = { renewed_ms = lease.renewed_ms, setting = "ttl_ms (lease_ms for a worker)" },
  })
end

return report
