-- The terms (TTL, renewal interval and grace period) of the leases
-- for which the user has given neither ttl_ms nor lease_ms.
--
-- All of them follow one rule: the TTL is the shortest with which the work survives a stall of
-- stall_tolerance_ms (see defaults.fit). The kinds of work differ only in how often they renew
-- the lease and in how long they need to stop. Those times do not grow with a higher tolerance than
-- the default, because every failover after a host failure waits for them.
local budget = require "moonkeeper.api.lease.budget"

---@class lease.Terms
---@field ttl_ms integer
---@field renew_ms integer Renewal interval.
---@field expiry_grace_ms integer Time for the work to stop after the renewals have failed.

-- Singletons and workers hold their leases permanently, and every node syncs each renewal, so this
-- interval determines the disk writes of an idle cluster. It is 2 s by default. A low tolerance
-- asks for a fast failover, and shortens it.
local function singleton_renew_ms(tolerance_ms)
  return math.max(1000, math.min(budget.outage_ms(tolerance_ms) // 5, 2000))
end

local LOCK_RENEW_MS = 1000

-- The times to stop are fractions of budget.BASE_TTL_MS, by default 10 s, of which 8181 ms remain
-- after allowing for clock drift: at most 4090 ms for the grace period, and 1795 ms for a cleanup
-- command.
local SINGLETON_GRACE_MAX_MS = budget.local_ttl_ms(budget.BASE_TTL_MS) // 2

-- A script registers its cleanup commands after the lease has been granted, so locks and singletons
-- always have room for one. The TTL cannot be raised when the need is known, because a delayed
-- renewal with the former TTL would shorten the lease without the holder's knowledge.
local SCRIPT_CLEANUP_MS = budget.default_timeout_ms({ ttl_ms = budget.BASE_TTL_MS }, 0)

local WORKER_GRACE_MS = budget.scale(4000) // 4 -- 1000 ms, or more if elections are slow

local RUN_RENEW_MS = 500
local RUN_GRACE_MAX_MS = 7000

local defaults = {}

-- The schema rule for the stall_tolerance_ms of one piece of work, with the range of the node's
-- setting.
defaults.TOLERANCE_RULE = { type = "integer", min = 1000, max = 600000 }

--- Returns an error message if the settings or options of work have an invalid stall_tolerance_ms.
function defaults.find_tolerance_error(settings)
  local tolerance_ms, rule = settings.stall_tolerance_ms, defaults.TOLERANCE_RULE
  if not tolerance_ms then
    return nil
  end
  if math.type(tolerance_ms) ~= "integer" or tolerance_ms < rule.min or tolerance_ms > rule.max then
    return ("stall_tolerance_ms must be an integer from %d to %d"):format(rule.min, rule.max)
  end
  for _, name in ipairs { "lease_ms", "ttl_ms" } do
    if settings[name] then
      return ("stall_tolerance_ms and %s cannot be combined; choose one of them"):format(name)
    end
  end
end

---@class lease.Needs
---@field renew_ms integer
---@field grace_ms integer
---@field cleanup_ms integer Sum of the timeouts of the cleanup commands.
---@field tolerance_ms integer? The stall_tolerance_ms of the work. Default: the node's setting.
---@field outage_ms integer? Time to survive without a renewal. By default, it follows from the tolerance.

--- Returns the terms with the shortest TTL that has room for the needs. A TTL that is too short can
--- seem to survive the outage, because budget.grace_ms() shortens the grace period, so that is
--- checked as well.
---@param needs lease.Needs
---@return lease.Terms
function defaults.fit(needs)
  local outage_ms = needs.outage_ms or budget.outage_ms(needs.tolerance_ms)
  local function is_long_enough(ttl_ms)
    local settings = { ttl_ms = ttl_ms, renew_ms = needs.renew_ms, grace_ms = needs.grace_ms }
    local has_full_grace = budget.grace_ms(settings, needs.cleanup_ms) == needs.grace_ms
    return has_full_grace and budget.survived_outage_ms(settings, needs.cleanup_ms) >= outage_ms
  end
  return {
    ttl_ms = budget.find_shortest_ms(is_long_enough),
    renew_ms = needs.renew_ms,
    expiry_grace_ms = needs.grace_ms,
  }
end

-- The result and the argument of the last call of for_lock(). They spare each lock the search in
-- fit().
local lock_terms, lock_tolerance_ms

--- Returns the terms for a lock. It has no grace period, so its cleanup commands get that time too.
---@return lease.Terms
function defaults.for_lock(tolerance_ms)
  if not lock_terms or tolerance_ms ~= lock_tolerance_ms then
    local cleanup_ms = SCRIPT_CLEANUP_MS + budget.GRACE_MS
    lock_terms = defaults.fit {
      renew_ms = LOCK_RENEW_MS,
      grace_ms = 0,
      cleanup_ms = cleanup_ms,
      tolerance_ms = tolerance_ms,
    }
    lock_tolerance_ms = tolerance_ms
  end
  return lock_terms
end

--- Returns the terms for a worker whose cleanup commands have cleanup_ms in total.
---@return lease.Terms
function defaults.for_worker(cleanup_ms, tolerance_ms)
  return defaults.fit {
    renew_ms = singleton_renew_ms(tolerance_ms),
    grace_ms = WORKER_GRACE_MS,
    cleanup_ms = cleanup_ms or 0,
    tolerance_ms = tolerance_ms,
  }
end

--- Returns the terms for the options of mk.singleton.
---@return lease.Terms
function defaults.for_singleton(opts)
  local wanted_ms = math.min(opts.grace_ms or budget.GRACE_MS, opts.expiry_grace_ms or math.huge)
  return defaults.fit {
    renew_ms = opts.renew_ms or singleton_renew_ms(opts.stall_tolerance_ms),
    grace_ms = math.min(wanted_ms, SINGLETON_GRACE_MAX_MS),
    cleanup_ms = SCRIPT_CLEANUP_MS,
    tolerance_ms = opts.stall_tolerance_ms,
  }
end

--- Returns the terms for cron runs and exclusive tasks that would like grace_ms to stop.
---@return lease.Terms
function defaults.for_runs(grace_ms, cleanup_ms, tolerance_ms)
  return defaults.fit {
    renew_ms = RUN_RENEW_MS,
    grace_ms = math.min(grace_ms, RUN_GRACE_MAX_MS),
    cleanup_ms = cleanup_ms or 0,
    tolerance_ms = tolerance_ms,
  }
end

return defaults
