-- Declares the attempts of ended leases lost. A lease ends when it expires, or as soon as its node has proved
-- that it has exited (src/node/requests/script_leases.h).
--
-- Every node does this, so it does not depend on the leader's apps. Local reads are sufficient, because a
-- lease is granted before its attempts are claimed, and its end is final.
local core = require "moonkeeper.core"
local task = require "moonkeeper.task"

local POLL_MS, POLLS_PER_TTL = 250, 90
local SAVED_RESULTS_MS = 3000 -- time for a node that has started to deliver the results that it saved

local Recovery = {}
Recovery.__index = Recovery

-- `hold_ms` has, by run ID, the time before which an attempt is not declared lost.
function Recovery.new(queue)
  return setmetatable(
    { queue = queue, store = queue.store, wake = queue.store:listen(), hold_ms = {} },
    Recovery
  )
end

local function is_offline(node)
  for _, member in ipairs(core.members()) do
    if member.id == node then
      return not member.online
    end
  end
  return false
end

-- Returns true if the attempt's node may have saved a result at a shutdown of all nodes. In that case, this
-- app has started after the attempt.
local function awaits_result(self, attempt, holds)
  if attempt.token > self.store.connected_index then
    return false
  end
  local now_ms, patience_ms, key = core.now_ms(), self.queue.hooks.patience_ms, attempt.id
  holds[key] = self.hold_ms[key] or now_ms + SAVED_RESULTS_MS
  local limit_ms = patience_ms and patience_ms(attempt.kind) or self.queue.options.move_after_ms
  if now_ms - self.store.connected_ms < limit_ms and is_offline(attempt.node) then
    holds[key] = now_ms + SAVED_RESULTS_MS
  end
  return now_ms < holds[key]
end

local function abandon(self, lease, holds)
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

local function step(self)
  local holds, wait_ms = {}, nil
  for _, id in ipairs(assert(self.store:peek("leases", {}))) do
    local lease = assert(core.request("query", "kv", "lease", { id = id }, { read = "local" }))
    -- A client can choose the ID of a lease that has ended.
    if not lease.id or lease.owner ~= "" then
      abandon(self, id, holds)
    end
    wait_ms = math.min(wait_ms or math.huge, (lease.ttl_ms or 0) // POLLS_PER_TTL)
  end
  self.hold_ms = holds
  task.sleep(POLL_MS)
  return wait_ms and math.max(0, wait_ms - POLL_MS)
end

function Recovery:run()
  self.store:loop(self.wake, step, self)
end

return Recovery
