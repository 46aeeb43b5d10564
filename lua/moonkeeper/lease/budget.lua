-- Divides a lease's TTL into consecutive periods, measured from the last renewal request:
--
--   renewal window | grace period | cleanup reserve | drift allowance
--
-- If no renewal succeeds within the window, the work under the lease is canceled. The holder's processes are
-- killed after the grace period, and the cleanup commands run during the cleanup reserve.
--
-- During a planned stop, the lease is still renewed, so the work gets all of grace_ms, however long that is.
-- Only the grace period that follows a failed renewal must fit in the TTL, and it is shortened until it does.
local budget = {}

-- Bounds of the default time limit of a cleanup command.
local TIMEOUT_MIN_MS = 200
budget.TIMEOUT_MAX_MS = 10000

-- Returns the duration of a lease on the local clock. The result allows for the holder's clock running 10%
-- slow and the leader's clock running 10% fast.
function budget.local_ttl_ms(ttl_ms) return ttl_ms * 9 // 11 end

-- Returns the time to reserve for cleanup commands whose timeouts add up to cleanup_ms. The result includes
-- time for killed processes to exit.
function budget.reserve_ms(ttl_ms, cleanup_ms) return cleanup_ms > 0 and cleanup_ms + ttl_ms // 20 or 0 end

-- Returns the time that the renewal window and the grace period share.
local function usable_ms(settings, cleanup_ms)
  return budget.local_ttl_ms(settings.ttl_ms) - budget.reserve_ms(settings.ttl_ms, cleanup_ms)
end

local function window_min_ms(settings)
  return math.max(settings.ttl_ms // 10, 2 * (settings.renew_ms or 0))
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

-- Returns a TTL whose renewal window is at least outage_ms.
function budget.ttl_for(outage_ms, grace_ms)
  return (math.max(outage_ms, grace_ms // 7 + 1) + grace_ms) * 11 // 9 + 1
end

-- Returns the renewal interval for the settings {ttl_ms, grace_ms, renew_ms}. A lease with a shortened
-- renewal window is renewed more often, so that most of the window remains when an outage begins.
function budget.interval_ms(settings, cleanup_ms)
  if settings.renew_ms then return settings.renew_ms end
  if not settings.grace_ms and cleanup_ms == 0 then return settings.ttl_ms // 3 end
  return math.min(settings.ttl_ms // 10, window_ms(settings, cleanup_ms) // 3)
end

-- Returns the default time limit of the next cleanup command: a quarter of the time that renewal can spare,
-- which leaves most of that time to outages and to further commands.
function budget.default_timeout_ms(settings, cleanup_ms)
  local spare_ms = usable_ms(settings, cleanup_ms) - window_min_ms(settings)
  return math.min(math.max(spare_ms // 4, TIMEOUT_MIN_MS), budget.TIMEOUT_MAX_MS)
end

-- Returns an error message if the settings leave too little time for renewal, or nil otherwise.
function budget.find_error(settings, cleanup_ms)
  local needed_ms = window_min_ms(settings)
  local missing_ms = needed_ms - usable_ms(settings, cleanup_ms)
  if missing_ms <= 0 then return nil end
  return ("%d ms of cleanup and %d ms for renewal do not fit in ttl_ms = %d. Raise ttl_ms or shorten them by "
    .. "%d ms"):format(cleanup_ms, needed_ms, settings.ttl_ms, missing_ms)
end

return budget
