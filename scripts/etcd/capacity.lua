-- Limits the streams, watches and calls of each user, so that they cannot exhaust the script's memory.
local core = require "moonkeeper.core"
local messages = require "etcd.messages"

local capacity = {}

local UNITS_MAX = 8192 -- One unit corresponds to about 6 KiB of memory.

--- Returns the units of a stream. A stream that requires a leader has two more tasks.
function capacity.stream_units(req) return req.requires_leader and 5 or 3 end

--- Returns the units of a watch, which retains its range and the common prefix of the bounds.
function capacity.watch_units(request) return 1 + (2 * #request.key + #(request.range_end or "")) // 512 end

local total, totals_by_user = 0, {}

local function add_units(user, units)
  total = total + units
  if user then
    local held = (totals_by_user[user] or 0) + units
    totals_by_user[user] = held > 0 and held or nil
  end
end

local Claim = { __close = function(claim) core.call_atomic(add_units, claim.user, -claim.units) end }

--- Raises an error if the user has reached the limit. As with other resources, a user may allocate more only
--- while holding fewer units than remain free.
---@param user string? nil for clients that need no token.
function capacity.check(user)
  if (totals_by_user[user] or 0) >= UNITS_MAX - total then
    messages.fail(8, "etcdserver: too many requests")
  end
end

--- Reserves capacity for a user. The result must be assigned to a <close> variable.
function capacity.claim(user, units)
  local claim = setmetatable({ user = user, units = units }, Claim)
  core.call_atomic(add_units, user, units)
  return claim
end

local HEAP_CLAIM = setmetatable({}, {
  __close = function()
    core.release_heap()
    messages.release_texts()
  end,
})

--- Charges the allocations of the current task to its user, whose other claims wait while it uses too much
--- of the heap. The result must be assigned to a <close> variable. Its holder may wait only for the node.
function capacity.claim_heap()
  core.claim_heap()
  return HEAP_CLAIM
end

return capacity
