-- Decides where a worker runs: a sticky worker runs on the node that holds its singleton, and any other
-- worker runs on the leader.
--
-- In both cases, the supervising function receives an owner object, which represents the right to run the
-- worker:
--
--   token         fencing token
--   term, ticket  Raft term of the leadership, or key that exists while the singleton is held
--   write(op)     commits one key-value operation unless the ownership has ended; see mk.kv.txn
--   is_lost()     returns true if the ownership was lost rather than given up
--   move(node)    gives up the ownership, which cancels the caller; returns only on failure
--   process       most recent process of the worker, which the supervising function sets
local mk = require "moonkeeper"

local WRITE_MS = 2000
local REFUND_MS = 1000 -- time allowed for updating the record after the process has stopped
local MOVE_MS = 5000 -- time limit for a move, in addition to stop_ms
local CHECK_MS = 500
local RENEWALS_PER_LEASE = 8

local placement = {}

local longest_stop_ms = 0 -- A leadership transfer waits for all workers on the leader to stop.

--- Returns the time within which a canceled attempt must finish: slightly less than its grace period.
function placement.cleanup_ms(worker) return worker.stop_ms + REFUND_MS * 9 // 10 end

local function start_on_leader(worker, supervise)
  longest_stop_ms = math.max(longest_stop_ms, worker.stop_ms)
  local hook = mk.while_leader("worker " .. worker.name, function(lead)
    local opts = { fence = lead.token, reserve = true, timeout_ms = WRITE_MS }
    supervise({
      token = lead.token, term = lead.term,
      write = function(op) return mk.kv.txn({ op }, opts) end,
      is_lost = function() return lead:is_lost() end,
      move = function(node) return mk.raft.transfer_leadership(node, longest_stop_ms + MOVE_MS) end,
    }, worker)
  end, { grace_ms = worker.stop_ms + REFUND_MS })
  return function() hook:remove() end
end

-- Returns true if the worker is not running and its node cannot keep up with the log, for example because
-- its disk is full. The node would keep the singleton but could not record the next attempt.
local function is_stranded(owner)
  if owner.process and not owner.process:wait(0) then return false end
  return (mk.health.status() or {}).is_stale
end

-- To move the worker, the holder deliberately fails its health check until it has lost the singleton. It must
-- then pass several checks to become eligible again, which gives the other nodes time to take over.
local function start_sticky(prefix, worker, supervise)
  local grace_ms = worker.stop_ms + REFUND_MS
  local current -- most recent ownership on this node: { held, owner, is_moving }
  local singleton = mk.singleton(prefix .. "/" .. worker.name, function(held)
    local is_held = { key = held.key, created = held.token }
    local opts = { compare = { is_held }, reserve = true, timeout_ms = WRITE_MS }
    local owner = {
      token = held.token, ticket = held.key,
      write = function(op) return mk.kv.txn({ op }, opts) end,
      is_lost = function() return held.lease:is_lost() end,
      move = function()
        current.is_moving = true
        mk.task.sleep(MOVE_MS)
        return nil, "the singleton was not released in time"
      end,
    }
    current = { held = held, owner = owner }
    supervise(owner, worker)
  end, {
    check = function()
      return not (current and current.held:valid() and (current.is_moving or is_stranded(current.owner)))
    end,
    interval_ms = CHECK_MS, rise = 3, fall = 1,
    ttl_ms = mk.lease.ttl_for(worker.lease_ms, grace_ms),
    grace_ms = grace_ms, renew_ms = worker.lease_ms // RENEWALS_PER_LEASE,
  })
  return function() singleton:stop() end
end

-- Runs supervise(owner, worker) whenever this node owns the worker. Returns a function that stops it.
function placement.start(prefix, worker, supervise)
  if worker.sticky then return start_sticky(prefix, worker, supervise) end
  return start_on_leader(worker, supervise)
end

return placement
