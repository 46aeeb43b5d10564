-- Limits the streams, watches and calls of each user, so that they cannot exhaust the script's
-- memory.
--
-- A stream or a watch holds a *claim* on an estimated number of *units*, each 1 KiB of the heap.
-- Together, they may use three quarters of the heap. Short-lived work is measured instead; see
-- claim_heap().
local codes = require "etcd.codes"
local core = require "moonkeeper.core"
local messages = require "etcd.messages"

local capacity = {}

local UNIT_BYTES = 1024
local STREAM_UNITS = 14
local RENEWAL_STREAM_UNITS = 11 -- Unlike other streams, it has no second long-lived task.
local WATCH_UNITS = 6
local WATCH_KEY_BYTES_PER_UNIT = 512
local UNITS_MAX = core.heap_limit() // 4 * 3 // UNIT_BYTES
-- Renewals may use this much beyond UNITS_MAX, so that watches cannot cost a client its leases.
local RENEWAL_RESERVE_UNITS = UNITS_MAX // 16

--- Returns the units of a stream. A JSON stream retains its requests.
function capacity.stream_units(method, req)
  local units = method.is_renewal and RENEWAL_STREAM_UNITS or STREAM_UNITS
  return units + #(req.body or "") // UNIT_BYTES
end

--- Returns the units of a watch, which retains its range and the common prefix of the bounds.
function capacity.watch_units(request)
  local key_bytes = 2 * #request.key + #(request.range_end or "")
  return WATCH_UNITS + key_bytes // WATCH_KEY_BYTES_PER_UNIT
end

local total = 0 -- units of all claims
local totals_by_user = {}

local function add_units(user, units)
  total = total + units
  if user then
    local held = (totals_by_user[user] or 0) + units
    totals_by_user[user] = held > 0 and held or nil
  end
end

-- Must run within core.call_atomic(), so that a task that is killed cannot leave the totals
-- inconsistent.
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

--- Returns whether the user may allocate more. It must hold less than twice the remaining free
--- capacity, so one user gets two thirds: of 900 units, it can take 600, at which point 300 are
--- free.
---@param user string? nil for clients that need no token.
---@param is_renewal? boolean Whether the capacity is needed to renew leases.
function capacity.has_room(user, is_renewal)
  local free = UNITS_MAX - total
  if is_renewal then
    free = free + RENEWAL_RESERVE_UNITS
  end
  return (totals_by_user[user] or 0) < 2 * free
end

--- Raises an error if the user may not create another watch. Unlike other temporary errors, it does
--- not have the status UNAVAILABLE, because etcd.watch would then end the whole stream.
function capacity.check(user)
  if not capacity.has_room(user) then
    messages.fail(codes.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
  end
end

--- Reserves capacity for a user, without checking has_room(). The result must be assigned to a
--- <close> variable.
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

--- Charges the allocations of the current task to its user, whose other claims wait while it uses
--- too much of the heap. The result must be assigned to a <close> variable. Its holder may wait
--- only for the node.
function capacity.claim_heap()
  core.claim_heap()
  return HEAP_CLAIM
end

return capacity
