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
--   can_move()    returns true if a move would interrupt no other work
--   has_fallback()       returns true if the worker has just left a node that can take it back
--   move(node, reason)   gives up the ownership after a failure, which cancels the caller; returns only if
--                        that is impossible. A singleton ignores the node and chooses its successor itself.
--   process       most recent process of the worker, which the supervising function sets
local mk = require "moonkeeper"
local orders = require "worker.orders"

local WRITE_MS = 2000
local REFUND_MS = 1000 -- time allowed for updating the record after the process has stopped
local MOVE_MS = 5000 -- time limit for a move
local RESIGN_MS = 3000 -- time for another node to take a singleton that this node has given up
local CHECK_MS = 500

local placement = {}

local function is_restricted(worker) return (worker.nodes or worker.labels or worker.user) ~= nil end

local function is_sticky(worker) return worker.sticky or is_restricted(worker) end

-- Returns an error message if the worker's settings contradict each other, or nil.
function placement.find_error(worker)
  if worker.sticky == false and is_restricted(worker) then
    return ("a worker with %s cannot follow the leader; remove sticky = false")
      :format(worker.user and "a user" or "nodes or labels")
  end
end

-- Returns true if the node may own the worker now. During an election, any node may become the leader.
function placement.can_own(worker, node)
  if is_sticky(worker) then return mk.job.is_eligible(worker, node) end
  return (mk.raft.status().leader_id or node) == node
end

-- Returns a text such as "leader", "any node" or "nodes n1,n2 labels ssd".
function placement.describe(worker)
  if not is_restricted(worker) then return worker.sticky and "any node" or "leader" end
  local parts = {}
  for _, field in ipairs { "nodes", "labels" } do
    if worker[field] then parts[#parts + 1] = field .. " " .. table.concat(worker[field], ",") end
  end
  if worker.user then parts[#parts + 1] = "user " .. worker.user end
  return table.concat(parts, " ")
end

-- Returns the time within which a canceled attempt must finish: slightly less than its grace period.
function placement.cleanup_ms(worker) return worker.stop_ms + REFUND_MS * 9 // 10 end

-- Returns true if the hook with this name is the only leader-only work of all apps.
local function is_only_leader_work(name)
  local hooks = mk.cluster.hooks()
  if not hooks then return false end
  for _, hook in ipairs(hooks) do
    local is_own = hook.app == mk.info().app and hook.name == name
    if hook.event == "while_leader" and hook.state == "on" and not is_own then return false end
  end
  return true
end

local function start_on_leader(worker, supervise)
  local name = "worker " .. worker.name
  local hook = mk.while_leader(name, function(lead)
    local opts = { fence = lead.token, reserve = true, timeout_ms = WRITE_MS }
    supervise({
      token = lead.token, term = lead.term,
      write = function(op) return mk.kv.txn({ op }, opts) end,
      is_lost = function() return lead:is_lost() end,
      can_move = function() return is_only_leader_work(name) end,
      has_fallback = function() return false end,
      move = function(node) return mk.raft.transfer_leadership(node, MOVE_MS) end,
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

local function hold(held, worker, supervise)
  local is_held = { key = held.key, created = held.token }
  local opts = { compare = { is_held }, reserve = true, timeout_ms = WRITE_MS }
  local owner = {
    token = held.token, ticket = held.key,
    write = function(op) return mk.kv.txn({ op }, opts) end,
    is_lost = function() return held.lease:is_lost() end,
    can_move = function() return true end,
    has_fallback = function() return held:has_fallback() end,
    move = function(_, reason)
      held:fail(reason)
      mk.task.sleep(MOVE_MS)
      return nil, "the singleton was not released in time"
    end,
  }
  mk.timer.every(CHECK_MS, function()
    if is_stranded(owner) then held:resign(RESIGN_MS) end
  end)
  supervise(owner, worker)
end

local function start_sticky(prefix, worker, supervise)
  local grace_ms = worker.stop_ms + REFUND_MS
  local ttl_ms, renew_ms = mk.job.lease_timing(worker.lease_ms, grace_ms)
  local singleton = mk.singleton(prefix .. "/" .. worker.name, function(held)
    hold(held, worker, supervise)
  end, {
    nodes = worker.nodes, labels = worker.labels, user = worker.user,
    ttl_ms = ttl_ms, grace_ms = grace_ms, renew_ms = renew_ms,
  })
  orders.observe(worker.name, function(is_stopped) singleton:set_idle(is_stopped) end)
  local function stop(is_removed)
    orders.observe(worker.name, nil)
    singleton:stop { will_restart = not is_removed }
  end
  local function place(new)
    local stays_sticky = worker.sticky or worker.user or is_restricted(new)
    if not stays_sticky or not singleton:place(new) then return false end
    worker.nodes, worker.labels = new.nodes, new.labels
    return true
  end
  return stop, place
end

-- Runs supervise(owner, worker) whenever this node owns the worker. Returns a function stop(is_removed) and,
-- for a sticky worker, place({ nodes, labels }), which returns true if the worker can keep running.
function placement.start(prefix, worker, supervise)
  if is_sticky(worker) then return start_sticky(prefix, worker, supervise) end
  return start_on_leader(worker, supervise)
end

return placement
