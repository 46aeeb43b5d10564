-- The time budget of a key lease: how a given TTL is divided, and whether the work fits in it.
--
-- A TTL consists of four consecutive periods, counted from the sending of the last successful
-- renewal.
-- The example is a default singleton with one cleanup command, whose timeout is 1795 ms:
--
--   renewal window   13873 ms  The work runs. If no renewal succeeds by the end, it is canceled.
--   grace period      2000 ms  The work stops. At the end, its processes are killed.
--   cleanup reserve   2945 ms  The cleanup commands (mk.exec.defer) run: 1795 ms + TTL / 20.
--   drift allowance   4182 ms  Unused, because the cluster's clock may be faster: TTL * 2 / 11.
--   TTL              23000 ms
--
-- The window is what the other three leave. An *outage* is a time in which no renewal can succeed.
-- It can begin just before a renewal is due, so the work is certain to survive only the window less
-- one renewal interval: 13873 - 2000 = 11873 ms.
--
-- The grace period here is the one after failed renewals, and it is shortened until it fits. During
-- a planned stop, the lease is still renewed, so the work gets all of grace_ms, however long that
-- is.
--
-- `cleanup_ms` is always the sum of the timeouts of the lease's cleanup commands.
local core = require "moonkeeper.core"

--- Settings that determine the budget. Leases and singletons both have these fields.
---@class lease.Settings
---@field ttl_ms integer
---@field renew_ms integer? Renewal interval.
---@field grace_ms integer? Time for the work to stop.
---@field expiry_grace_ms integer? Limit on that time after a failed renewal.
---@field outlasts_election boolean? True if the work must survive an election (exclusive singletons).
---@field has_default_ttl boolean? True if the user has not set ttl_ms.
---@field stall_tolerance_ms integer? Tolerance of this work, if it has its own.
---@field has_default_grace boolean? True if the user has not set grace_ms.

local budget = {}

local ELECTION_MS = core.info().election_ms
local DEFAULT_ELECTION_MS = 1200
local FAILOVER_MS = ELECTION_MS + ELECTION_MS // 10 -- includes the votes and the first commit
local STEP_MS = 100 -- precision of the default TTLs and of the values in error messages
local STEPS_MAX = 1 << 32 -- upper bound of budget.find_shortest_ms()

-- Relative rates of a clock that runs 10% slow and of a clock that runs 10% fast.
local SLOW_RATE <const> = 9
local FAST_RATE <const> = 11

-- Periods that are a fraction of the TTL.
local EXIT_DIVISOR <const> = 20 -- time for killed processes to exit
local WINDOW_MIN_DIVISOR <const> = 10 -- shortest renewal window
local INTERVAL_MAX_DIVISOR <const> = 10 -- longest renewal interval with a shortened window
local GRACE_DIVISOR <const> = 5 -- longest default grace period

local RENEWALS_PER_WINDOW <const> = 3

-- The longest time for which a stall of stall_tolerance_ms can prevent renewals.
-- By default, it is 11820 ms: 10000 for the stall, and 1820 to reconnect, elect a leader and
-- commit.
budget.OUTAGE_MS = core.outage_ms()
budget.GRACE_MS = 2000 -- default of a singleton

-- Bounds of the default time limit of a cleanup command.
local TIMEOUT_MIN_MS = 200
budget.TIMEOUT_MAX_MS = 10000

-- The part of an outage that follows the stall.
local RECOVERY_MS = budget.OUTAGE_MS - core.info().stall_tolerance_ms

-- Like OUTAGE_MS, for work that may have its own stall_tolerance_ms.
function budget.outage_ms(tolerance_ms)
  return tolerance_ms and tolerance_ms + RECOVERY_MS or budget.OUTAGE_MS
end

-- Adapts a TTL that suits the default election time to a cluster with slower elections. The excess
-- is added twice, because the renewal window gets only about half of any additional TTL.
function budget.scale(ttl_ms)
  return math.ceil(ttl_ms) + 2 * math.max(0, ELECTION_MS - DEFAULT_ELECTION_MS)
end

-- The default time limits for stopping are fractions of the TTL. If the user has set no TTL, they
-- are fractions of this value instead, so that they do not grow with stall_tolerance_ms as the real
-- TTL does.
budget.BASE_TTL_MS = budget.scale(10000)

-- ---- dividing a given TTL -----------------------------------------------------------------------

-- Returns the duration of a lease on the local clock. The result allows for the holder's clock
-- running 10% slow and the leader's clock running 10% fast.
function budget.local_ttl_ms(ttl_ms)
  return ttl_ms * SLOW_RATE // FAST_RATE
end

-- The inverse of local_ttl_ms(): returns a TTL that lasts at least local_ms on the local clock.
-- Adding 1 makes up for the rounding of the division.
function budget.add_drift_allowance(local_ms)
  return local_ms * FAST_RATE // SLOW_RATE + 1
end

-- Returns the time to reserve for cleanup commands whose timeouts add up to cleanup_ms. The result
-- includes time for killed processes to exit.
function budget.reserve_ms(ttl_ms, cleanup_ms)
  if cleanup_ms > 0 then
    return cleanup_ms + ttl_ms // EXIT_DIVISOR
  end
  return 0
end

-- Returns the time that the renewal window and the grace period share.
local function usable_ms(settings, cleanup_ms)
  return budget.local_ttl_ms(settings.ttl_ms) - budget.reserve_ms(settings.ttl_ms, cleanup_ms)
end

-- Returns the shortest acceptable renewal window. It holds at least two of the user's renewal
-- intervals.
local function window_min_ms(settings)
  return math.max(settings.ttl_ms // WINDOW_MIN_DIVISOR, 2 * (settings.renew_ms or 0))
end

function budget.default_grace_ms(ttl_ms)
  return math.min(budget.GRACE_MS, ttl_ms // GRACE_DIVISOR)
end

-- Returns the grace period after a failed renewal, which is never longer than the renewal window.
function budget.grace_ms(settings, cleanup_ms)
  local shared_ms = usable_ms(settings, cleanup_ms)
  local wanted_ms = math.min(settings.grace_ms or 0, settings.expiry_grace_ms or math.maxinteger)
  return math.min(wanted_ms, shared_ms // 2, shared_ms - window_min_ms(settings))
end

local function window_ms(settings, cleanup_ms)
  return usable_ms(settings, cleanup_ms) - budget.grace_ms(settings, cleanup_ms)
end

-- Returns the time between renewals. If a grace period or cleanup shortens the renewal window, the
-- lease is renewed more often, so that most of the window remains when an outage begins.
function budget.interval_ms(settings, cleanup_ms)
  if settings.renew_ms then
    return settings.renew_ms
  end
  if not settings.grace_ms and cleanup_ms == 0 then
    return settings.ttl_ms // RENEWALS_PER_WINDOW
  end
  return math.min(
    settings.ttl_ms // INTERVAL_MAX_DIVISOR,
    window_ms(settings, cleanup_ms) // RENEWALS_PER_WINDOW
  )
end

-- Returns the longest time without renewals that the work under a lease is certain to survive.
function budget.survived_outage_ms(settings, cleanup_ms)
  return window_ms(settings, cleanup_ms) - budget.interval_ms(settings, cleanup_ms)
end

-- Returns the least time that is left before the cleanup reserve when a renewal is due.
function budget.spare_ms(settings, cleanup_ms)
  return usable_ms(settings, cleanup_ms) - budget.interval_ms(settings, cleanup_ms)
end

-- Returns true if the work is certain to survive the outage that a change of leader causes.
local function outlasts_election(settings, cleanup_ms)
  return usable_ms(settings, cleanup_ms) >= window_min_ms(settings)
    and budget.survived_outage_ms(settings, cleanup_ms) >= FAILOVER_MS
end

-- ---- limits on cleanup, and validation ----------------------------------------------------------

-- Returns the smallest multiple of STEP_MS that satisfies a condition, by binary search. All
-- greater values must satisfy the condition too.
function budget.find_shortest_ms(condition)
  local low = 0
  local high = STEPS_MAX
  while low < high do
    local middle = (low + high) // 2
    if condition(middle * STEP_MS) then
      high = middle
    else
      low = middle + 1
    end
  end
  return low * STEP_MS
end

-- Returns the longest cleanup with which the holder outlasts an election, which is one step less
-- than the shortest with which it does not. The result is negative if there is none.
local function cleanup_max_ms(settings)
  return budget.find_shortest_ms(function(cleanup_ms)
    return not outlasts_election(settings, cleanup_ms)
  end) - STEP_MS
end

-- Returns the default time limit of the next cleanup command: a quarter of the time that renewal
-- can spare, which leaves most of that time to outages and to further commands.
-- A TTL of 10 s lasts 8181 ms locally and needs a window of 1000 ms, so the first command gets
-- (8181 - 1000) // 4 = 1795 ms. If the work must survive an election, a command also gets at most
-- half of the cleanup time that this requirement still allows.
function budget.default_timeout_ms(settings, cleanup_ms)
  local basis = settings
  if settings.has_default_ttl then
    basis = { ttl_ms = budget.BASE_TTL_MS }
  end
  local timeout_ms = (usable_ms(basis, cleanup_ms) - window_min_ms(basis)) // 4
  if settings.outlasts_election then
    timeout_ms = math.min(timeout_ms, (cleanup_max_ms(settings) - cleanup_ms) // 2)
  end
  return math.min(math.max(timeout_ms, TIMEOUT_MIN_MS), budget.TIMEOUT_MAX_MS)
end

-- Returns a message that suggests the shortest sufficient TTL and, if that would also help, a
-- shorter cleanup.
local function describe_election_error(settings, cleanup_ms)
  local ttl_ms = budget.find_shortest_ms(function(ttl_ms)
    local grace_ms = settings.grace_ms
    if settings.has_default_grace then
      grace_ms = budget.default_grace_ms(ttl_ms)
    end
    return outlasts_election({
      ttl_ms = ttl_ms,
      grace_ms = grace_ms,
      renew_ms = settings.renew_ms,
      expiry_grace_ms = settings.expiry_grace_ms,
    }, cleanup_ms)
  end)
  local text = (
    "with ttl_ms = %d and %d ms of cleanup, an election of %d ms could stop a healthy holder. "
    .. "Set ttl_ms to at least %d"
  ):format(settings.ttl_ms, cleanup_ms, ELECTION_MS, ttl_ms)
  local limit_ms = cleanup_max_ms(settings)
  if limit_ms <= 0 then
    return text
  end
  return ("%s, or the timeout_ms of all cleanup commands to at most %d in total"):format(
    text,
    limit_ms
  )
end

-- Returns an error message if the settings leave too little time for renewal, or nil otherwise.
function budget.find_error(settings, cleanup_ms)
  if settings.outlasts_election and not outlasts_election(settings, cleanup_ms) then
    return describe_election_error(settings, cleanup_ms)
  end
  local needed_ms = window_min_ms(settings)
  local missing_ms = needed_ms - usable_ms(settings, cleanup_ms)
  if missing_ms <= 0 then
    return nil
  end
  return (
    "%d ms of cleanup and %d ms for renewal do not fit in ttl_ms = %d. Raise ttl_ms or shorten them by "
    .. "%d ms"
  ):format(cleanup_ms, needed_ms, settings.ttl_ms, missing_ms)
end

return budget
