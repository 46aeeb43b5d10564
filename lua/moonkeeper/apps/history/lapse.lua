-- Explains why a lease has run out, from the stalls that the node has measured since its last
-- renewal (src/node/health/stalls.h).
--
-- A `record` is an entry of the event history, whose message gets the explanation.
local core = require "moonkeeper.core"

---@class history.Lapse
---@field renewed_ms integer Monotonic time of the last renewal.
---@field setting string Name of the work's own setting for its lease.

-- A stall can cause the later stalls in this list, so earlier entries are preferred. Any stall
-- except a pause may still be in progress, which is why the texts say "at least".
local CAUSES = {
  { name = "pause", text = "the node was paused for %.1f s" },
  { name = "network", text = "a majority was unreachable for at least %.1f s" },
  { name = "disk", text = "the node's disk was slow, and a write took at least %.1f s" },
  { name = "scripts", text = "the script thread was blocked for at least %.1f s" },
  {
    name = "commit",
    text = "a commit took at least %.1f s, probably because of other nodes' slow disks",
  },
  { name = "election", text = "the node had no leader for at least %.1f s" },
}
local UNKNOWN = "its lease was revoked or could not be renewed in time"

local lapse = {}

-- Returns the durations of the stalls that have lasted beyond a monotonic time, by cause.
-- `measured` is the reply to the request "stalls", which has the latest stall of each cause.
local function select_stalls(measured, since_ms)
  local durations_ms = {}
  for name, stall in pairs(measured.latest) do
    if stall.duration_ms > 0 and core.now_ms() - stall.age_ms >= since_ms then
      durations_ms[name] = stall.duration_ms
    end
  end
  return durations_ms
end

-- Returns the first of CAUSES that has lasted at least half as long as any other, or nil.
-- For example, a pause of 3 s is preferred to 5 s without a leader, but a pause of 2 s is not.
local function find_cause(durations_ms)
  local longest_ms = 0
  for _, duration_ms in pairs(durations_ms) do
    longest_ms = math.max(longest_ms, duration_ms)
  end
  for _, cause in ipairs(CAUSES) do
    local duration_ms = durations_ms[cause.name]
    if duration_ms and 2 * duration_ms >= longest_ms then
      return cause
    end
  end
end

-- Appends the likely cause to the record's message, with the advice to raise `settings`.
local function add_cause(record, durations_ms, settings)
  local cause = find_cause(durations_ms)
  if not cause then
    record.message = ("%s: %s"):format(record.message, UNKNOWN)
    return
  end
  record.severity = "warning"
  record.cause = cause.name
  record.stall_ms = durations_ms[cause.name]
  local finding = cause.text:format(record.stall_ms / 1000)
  record.message = ("%s: %s. To tolerate this, raise %s"):format(record.message, finding, settings)
end

--- Completes a record about work that has lost a key lease.
---@param lost history.Lapse
function lapse.explain(record, lost)
  local measured = core.request "stalls"
  local durations_ms = measured and select_stalls(measured, lost.renewed_ms) or {}
  local settings = ("stall_tolerance_ms, or %s if the work has its own"):format(lost.setting)
  add_cause(record, durations_ms, settings)
end

--- Completes a record about the leader lease, which ended at the given monotonic time.
function lapse.explain_leader(record, expired_ms)
  local measured = core.request "stalls"
  local durations_ms = {}
  if measured then
    local recent = select_stalls(measured, expired_ms - measured.leader_lease_ms)
    -- This lease needs only replies to heartbeats, so its end is itself a measurement of the
    -- network.
    durations_ms = { pause = recent.pause, network = measured.leader_lease_ms }
  end
  add_cause(record, durations_ms, "election_ms")
end

return lapse
