-- The default timeout of the requests that work under a key lease sends to the cluster.
--
-- A stall that the lease survives must not fail the work, so a request waits for the time that is
-- left of the lease. Later renewals do not extend the wait: they succeed even if this node's disk
-- hangs, and the work would then never move.
local by_task = require "moonkeeper.api.lease.by_task"
local core = require "moonkeeper.core"
local holds = require "moonkeeper.api.lease.holds"

local NODE_DEFAULT_MS = 5000 -- see src/node/api/params.h

local request_timeout = {}

local ttls_ms = setmetatable({}, { __mode = "k" }) -- by task; see set_ttl()

--- Makes default_ms() treat the current task and its descendants as if they had a lease with ttl_ms
--- left. This serves tasks that depend on a lease, but do not run under it because its loss must
--- not stop them.
function request_timeout.set_ttl(ttl_ms)
  ttls_ms[core.current()] = ttl_ms
end

-- Returns the value of the current task or of its nearest ancestor that has one, or nil. The test
-- for an empty table spares the apps without leases a walk through the ancestors.
local function lookup(values_by_task)
  return next(values_by_task) and core.lookup_inherited(values_by_task)
end

--- Returns the timeout for a request of the current task, or nil if the node's default applies.
function request_timeout.default_ms()
  local left_ms = lookup(ttls_ms) or math.huge
  local lease = lookup(by_task)
  while lease do
    -- The remaining time of a nonexclusive lease is unlimited, so the TTL is a limit too.
    left_ms = math.min(left_ms, lease:remaining_ms(), lease.ttl_ms)
    lease = lease.outer
  end
  for _, hold in ipairs(holds.list()) do
    left_ms = math.min(left_ms, hold.lease:remaining_ms())
  end
  if left_ms > NODE_DEFAULT_MS and left_ms < math.huge then
    return left_ms
  end
  return nil
end

--- Returns the longer of the default timeout and `ms`, or nil if `ms` is nil.
function request_timeout.at_least(ms)
  return ms and math.max(ms, request_timeout.default_ms() or NODE_DEFAULT_MS)
end

--- Returns the options of a request with default_ms(), unless they have a timeout. Does not modify
--- `opts`.
function request_timeout.apply(opts)
  opts = opts or {}
  -- For a query that waits for a change, the timeout is an ordinary result.
  if opts.timeout_ms or opts.changed_from then
    return opts
  end
  local timeout_ms = request_timeout.default_ms()
  if not timeout_ms then
    return opts
  end
  local extended = { timeout_ms = timeout_ms }
  for name, option in next, opts do
    extended[name] = option
  end
  return extended
end

return request_timeout
