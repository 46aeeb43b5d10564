-- Declares the attempts of ended leases lost. A lease ends when it expires, or as soon as its node
-- has proved that it has exited (src/node/requests/script_leases.h). Cleanup commands that outlast
-- the lease delay the declaration.
--
-- Every node does this, so it does not depend on the leader's apps. Local reads are sufficient,
-- because a lease is granted before its attempts are claimed, and its end is final.
local cleanup_records = require "moonkeeper.api.lease.cleanup_records"
local core = require "moonkeeper.core"
local find_member = require "moonkeeper.util.find_member"
local task = require "moonkeeper.api.task"

local POLL_MS = 250 -- minimum interval between two checks of the leases
-- number of checks within the shortest TTL, while the queue does not change
local POLLS_PER_TTL = 90
-- time for a node that has started to deliver the results that it saved
local SAVED_RESULTS_MS = 3000

---@class queue.Recovery
---@field queue queue.Queue
---@field store queue.Store
---@field wake mk.TaskEvent Set when the queue changes.
---@field hold_ms table<string, integer> By run ID, the time before which its attempt is not declared lost.
local Recovery = {}
Recovery.__index = Recovery

function Recovery.new(queue)
  return setmetatable(
    { queue = queue, store = queue.store, wake = queue.store:listen(), hold_ms = {} },
    Recovery
  )
end

local function is_offline(node)
  local member = find_member(node)
  return member ~= nil and not member.online
end

-- Returns how long an attempt of a kind waits for its node to come back after a shutdown of all
-- nodes.
local function find_patience_ms(queue, kind)
  local patience_ms
  if queue.hooks.patience_ms then
    patience_ms = queue.hooks.patience_ms(kind)
  end
  return patience_ms or queue.options.move_after_ms
end

-- Returns true while an attempt's result may still arrive, and records the end of that wait in
-- `holds`.
--
-- If the attempt began before this app started, all nodes may have been shut down in between. The
-- attempt's node would then have saved the result on its disk, so it gets time to come back and to
-- deliver it.
---@param self queue.Recovery
local function awaits_result(self, attempt, holds)
  if attempt.token > self.store.connected_index then
    return false
  end
  local now_ms = core.now_ms()
  -- The hold begins when the ended lease is first seen. It begins again at each check while the
  -- node is offline, until the patience has run out.
  holds[attempt.id] = self.hold_ms[attempt.id] or now_ms + SAVED_RESULTS_MS
  local patience_ms = find_patience_ms(self.queue, attempt.kind)
  if now_ms - self.store.connected_ms < patience_ms and is_offline(attempt.node) then
    holds[attempt.id] = now_ms + SAVED_RESULTS_MS
  end
  return now_ms < holds[attempt.id]
end

---@param self queue.Recovery
local function report_lost_attempts(self, lease, holds)
  for page in self.store:pages("attempts", { lease = lease }) do
    local results = {}
    for _, attempt in ipairs(page.attempts) do
      if not awaits_result(self, attempt, holds) then
        results[#results + 1] = {
          id = attempt.id,
          token = attempt.token,
          outcome = "interrupted",
          lost_lease = lease,
          error = (
            "the outcome is unknown: %s crashed, was unreachable or was shut down "
            .. "without a quorum"
          ):format(attempt.node),
        }
      end
    end
    if results[1] then
      assert(self.store:propose("report", { results = results }))
    end
  end
end

-- Checks each lease that has attempts. Returns the delay until the next check, or nil if there is
-- no lease.
---@param self queue.Recovery
local function check_leases(self)
  local holds = {} -- Replaces `hold_ms`, which thereby forgets the attempts that are gone.
  local wait_ms
  for _, id in ipairs(assert(self.store:peek("leases", {}))) do
    local lease = assert(core.request("query", "kv", "lease", { id = id }, { read = "local" }))
    -- The reply for an ended lease has no `id`. The leases of attempts have no owner, so if this
    -- one has, a client has reused the ID of an ended lease.
    local has_ended = not lease.id or lease.owner ~= ""
    if has_ended and not cleanup_records.exist_under_shared(id) then
      report_lost_attempts(self, id, holds)
    end
    -- A TTL of 90 s is checked every second. An ended lease has no TTL, and is checked after
    -- POLL_MS.
    wait_ms = math.min(wait_ms or math.huge, (lease.ttl_ms or 0) // POLLS_PER_TTL)
  end
  self.hold_ms = holds
  -- Unlike the returned delay, this one is not cut short by a change of the queue.
  task.sleep(POLL_MS)
  if not wait_ms then
    return nil
  end
  return math.max(0, wait_ms - POLL_MS)
end

function Recovery:run()
  self.store:loop(self.wake, check_leases, self)
end

return Recovery
