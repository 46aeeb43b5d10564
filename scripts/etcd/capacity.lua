-- Limits the streams, watches and calls of each user, so that they cannot exhaust the script's memory.
local core = require "moonkeeper.core"
local messages = require "etcd.messages"

local capacity = {}

local UNITS_MAX = core.heap_limit() // 4 * 3 >> 10 -- One unit is 1 KiB of the heap.
local RENEWAL_RESERVE_UNITS = UNITS_MAX // 16 -- in addition, so that watches cannot cost a client its leases

--- Returns the units of a stream. Only one that renews leases has no further long-lived task. A JSON stream
--- retains its requests.
function capacity.stream_units(method, req)
  return (method.is_renewal and 11 or 14) + #(req.body or "") // 1024
end

--- Returns the units of a watch, which retains its range and the common prefix of the bounds.
function capacity.watch_units(request)
  return 6 + (2 * #request.key + #(request.range_end or "")) // 512
end

local total, totals_by_user = 0, {}

local function add_units(user, units)
  total = total + units
  if user then
    local held = (totals_by_user[user] or 0) + units
    totals_by_user[user] = held > 0 and held or nil
  end
end

local function resize(claim, units)
  add_units(claim.user, units - claim.units)
  claim.units = units
end

local Claim = {}
Claim.__index = Claim

function Claim:__close()
  core.call_atomic(resize, self, 0)
end

--- Reserves more capacity, or releases some if `units` is negative.
function Claim:add(units)
  core.call_atomic(resize, self, self.units + units)
end

--- Returns whether the user may allocate more. It must hold less than twice what remains free, so one user
--- gets two thirds.
---@param user string? nil for clients that need no token.
---@param is_renewal? boolean Whether the capacity is needed to renew leases.
function capacity.has_room(user, is_renewal)
  local free = UNITS_MAX - total + (is_renewal and RENEWAL_RESERVE_UNITS or 0)
  return (totals_by_user[user] or 0) < 2 * free
end

--- Raises an error if the user may not create another watch. UNAVAILABLE would end the whole stream.
function capacity.check(user)
  if not capacity.has_room(user) then
    messages.fail(8, "etcdserver: too many requests")
  end
end

--- Reserves capacity for a user. The result must be assigned to a <close> variable.
function capacity.claim(user, units)
  local claim = setmetatable({ user = user, units = 0 }, Claim)
  claim:add(units)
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
