-- Keeps the addresses and units of a group alive on its holder. Each has a *lifetime* that ends
-- before the lease does, and is extended after each renewal. The kernel enforces it for an address.
-- For the units, it is the watchdog timer of the lease unit (see service.systemd).
--
-- `group` is a service.Group, and `held` is the mk.Holder of its singleton. If a lifetime cannot be
-- extended, the holder gives up the group.
local mk = require "moonkeeper"
local interface = require "service.interface"
local nonexclusive = require "service.nonexclusive"
local systemd = require "service.systemd"
local tenure = require "service.tenure"

-- A lifetime ends this long before the lease. The kernel removes an expired address up to 1.1 s
-- late. systemd is up to 250 ms late, and the units then have to exit and be unmounted.
local LATENESS_MS = 1200
-- A lifetime is extended for the last time when this much usable lease time remains.
local LAST_SECOND_MS = 1100
local NOTIFY_DELAY_MS = 300 -- part of LATENESS_MS that a slow command may use
-- An extension of the units' lifetime by less than this is not worth a request.
local GAIN_MIN_MS = 750
local ANNOUNCE_MIN_MS = 1000
local ANNOUNCE_MAX_MS = 60000
local NONEXCLUSIVE_ANNOUNCE_MAX_MS = 8000 -- A second holder can disappear without notice.
local IS_REPEATED <const> = true

---@class service.Timer The watchdog timer of the lease unit, which is the lifetime of the units.
---@field pid string Main process of the lease unit.
---@field expires_ms number Earliest time at which the timer expires.
---@field delay_ms integer Duration of the latest request that reset it.

---@class service.Coprocesses Requests to long-running programs, which cost less than starting commands.
---@field extend_lease function Like systemd.extend_lease().
---@field assign function Like interface.assign().

local lifetimes = {}

--- Returns the usable lease time: the longest lifetime that a part may get now.
function lifetimes.usable_ms(held)
  return math.floor(held:remaining_ms()) - LATENESS_MS
end

-- Calls extend(group, held, coprocesses) now and after each lease renewal. `extend` is
-- extend_addresses() or extend_units(). Sets the optional event `extended` after the first call.
--
-- The lifetime of an address is rounded down to whole seconds, so it can end before the usable
-- lease time does. If renewals stop, a final call covers most of the difference. For example, with
-- 4 s of the lease left, 2.8 s are usable, and the address gets 2 s. The final call comes 1.7 s
-- later, when 1.1 s are usable, and gives it 1 s. The address thus lasts for 2.7 s in all.
local function keep_alive(extend, group, held, extended)
  mk.unstable.task.set_urgent() -- Like the renewal, the update must not wait for long computations.
  local first_vip = group.addresses[1]
  local coprocesses = { ---@type service.Coprocesses
    extend_lease = systemd.new_extender(),
    assign = interface.new_assigner(first_vip and first_vip.user),
  }
  while held:is_valid() do
    local delay_ms = lifetimes.usable_ms(held) - LAST_SECOND_MS -- time until the final call
    local final_ms = mk.time.now_ms() + delay_ms
    extend(group, held, coprocesses)
    if extended then
      extended:set()
    end
    if not group.is_exclusive then
      nonexclusive.wait(held)
    elseif delay_ms > 0 then
      mk.unstable.lease.wait_renewal(held.lease, math.max(0, final_ms - mk.time.now_ms()))
    else -- That was the final call, so only a renewal is a reason for another.
      mk.unstable.lease.wait_renewal(held.lease)
    end
  end
end

-- ---- addresses ----------------------------------------------------------------------------------

-- Tells the neighboring hosts that the address is now here. They may miss that, so it is repeated
-- after 1 s, 2 s, 4 s and so on. The series restarts after an error, and when vip.is_contested is
-- set.
local function announce(group, vip)
  local max_ms = group.is_exclusive and ANNOUNCE_MAX_MS or NONEXCLUSIVE_ANNOUNCE_MAX_MS
  local count = 0 -- announcements in the current series
  while true do
    vip.is_contested:clear()
    local _, err = interface.announce(vip)
    vip.announce_error = err
    if err then
      count = 1
    else
      count = count + 1
    end
    if vip.is_contested:wait(mk.unstable.job.backoff_ms(ANNOUNCE_MIN_MS, max_ms, count)) then
      count = 0
    end
  end
end

-- Returns the lifetime in seconds that an address may get now.
local function choose_lifetime_s(group, held)
  local lifetime_ms = group.is_exclusive and lifetimes.usable_ms(held)
    or nonexclusive.lifetime_ms(group)
  return lifetime_ms // 1000
end

-- Adds an address or renews its lifetime with the ordinary command, and gives up if that fails.
-- Returns the end of the lifetime, or nil if too little of the lease is left.
local function assign_by_command(group, held, vip, is_repeated)
  local is_restoring = (is_repeated or vip.expires_ms > 0) and mk.time.now_ms() >= vip.expires_ms
  -- A node that was paused gets a chance to learn of its successor before it restores the address.
  if is_restoring and not group.is_exclusive then
    nonexclusive.wait(held)
  end
  local now_ms = mk.time.now_ms()
  local seconds = choose_lifetime_s(group, held)
  if seconds <= 0 then
    return nil
  end
  local assigned, reason, timeout = interface.assign(vip, seconds)
  -- A command that hangs does no harm while the address lasts.
  if timeout == "paused" or (timeout == "hung" and mk.time.now_ms() < vip.expires_ms) then
    return assign_by_command(group, held, vip, IS_REPEATED)
  end
  tenure.check_step(group, assigned, reason)
  return now_ms + 1000 * seconds
end

-- Renews the lifetime of an address that has not expired. Returns its new end, or nil.
local function assign_by_coprocess(group, held, vip, coprocesses)
  local now_ms = mk.time.now_ms()
  local seconds = choose_lifetime_s(group, held)
  if now_ms < vip.expires_ms and seconds > 0 and coprocesses.assign(vip, seconds) then
    return now_ms + 1000 * seconds
  end
end

-- Adds an address or renews its lifetime, and starts to announce it if it is new. `coprocesses` is
-- optional.
local function extend_address(group, held, vip, coprocesses)
  local expires_ms = coprocesses and assign_by_coprocess(group, held, vip, coprocesses)
    or assign_by_command(group, held, vip)
  if not expires_ms then
    return
  end
  -- The address was just added, or restored after it expired.
  if mk.time.now_ms() >= vip.expires_ms then
    if vip.announcer then
      vip.announcer:cancel()
    end
    vip.announcer = mk.task.spawn(announce, group, vip)
    mk.log.info(
      group.kind.name .. ": address assigned",
      { address = vip.cidr, interface = vip.interface }
    )
  end
  vip.expires_ms = expires_ms
end

local function extend_addresses(group, held, coprocesses)
  for _, vip in ipairs(group.addresses) do
    extend_address(group, held, vip, coprocesses)
  end
end

--- Adds the addresses, and extends their lifetimes for as long as `held` is valid.
---@param extended mk.TaskEvent? Set after the first extension.
function lifetimes.keep_addresses(group, held, extended)
  return keep_alive(extend_addresses, group, held, extended)
end

--- Runs forever, and adds and announces the addresses whenever a lost carrier returns. In the
--- meantime, a network manager may have removed them, and the switch may have forgotten them.
--- keep_alive() would add them only after the next renewal of the lease, which may have to wait for
--- an election.
function lifetimes.restore_addresses(group, held)
  while true do
    group.carrier_loss_ended:wait()
    group.carrier_loss_ended:clear()
    extend_addresses(group, held)
    for _, vip in ipairs(group.addresses) do
      vip.is_contested:set()
    end
  end
end

-- ---- units --------------------------------------------------------------------------------------

-- Renews the lifetime of the units. If `coprocesses` is nil or has failed, runs the ordinary
-- command.
--
-- systemd measures the lifetime from the moment at which it gets the request, so a slow request
-- makes the timer expire late. The lifetime is therefore shortened on the assumption that this
-- request is as slow as the previous one. Returns false if it was much slower, in which case the
-- timer must be set again.
--
-- For example, after a request that took 500 ms, the lifetime is shortened by the 200 ms that
-- exceed NOTIFY_DELAY_MS, and this request may take up to 500 + 150 ms.
local function reset_timer(group, timer, held, coprocesses)
  local sent_ms = mk.time.now_ms()
  local expected_ms = timer.delay_ms
  local lifetime_ms = lifetimes.usable_ms(held) - math.max(0, expected_ms - NOTIFY_DELAY_MS)
  if not coprocesses then
    tenure.check_step(group, systemd.extend_lease(timer.pid, math.max(1, lifetime_ms)))
  elseif not coprocesses.extend_lease(timer.pid, math.max(1, lifetime_ms)) then
    return reset_timer(group, timer, held)
  end
  timer.expires_ms = sent_ms + lifetime_ms
  timer.delay_ms = math.floor(mk.time.now_ms() - sent_ms)
  local tolerated_ms = math.max(NOTIFY_DELAY_MS, expected_ms + NOTIFY_DELAY_MS // 2)
  return timer.delay_ms <= tolerated_ms
end

-- Renews the lifetime of the units if that gains enough time, or if this is the final call of
-- keep_alive().
local function extend_units(group, held, coprocesses)
  local timer = group.timer
  if not timer then
    return
  end
  local lifetime_ms = lifetimes.usable_ms(held)
  local is_final = lifetime_ms <= LAST_SECOND_MS + NOTIFY_DELAY_MS
  if not is_final then
    local gain_ms = mk.time.now_ms() + lifetime_ms - timer.expires_ms
    if gain_ms < GAIN_MIN_MS then
      return
    end
  end
  if not reset_timer(group, timer, held, coprocesses) then
    reset_timer(group, timer, held)
  end
end

--- Extends the lifetime of the units for as long as `held` is valid.
---@param extended mk.TaskEvent? Set after the first extension.
function lifetimes.keep_units(group, held, extended)
  return keep_alive(extend_units, group, held, extended)
end

return lifetimes
