-- A leader whose wall clock is wrong starts no scheduled runs, so it hands over at once to a voter
-- that has the majority's time.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local rotation = require "moonkeeper.apps.leadership.rotation"
local sharing = require "moonkeeper.apps.leadership.sharing"
local transfer = require "moonkeeper.apps.leadership.transfer"

local ERROR_MS = 10000

local mistimed_leader = {}

local since_ms -- since when this node has led with a wrong wall clock

--- Notes whether this node leads with a wrong clock, and reports that once it has lasted for
--- ERROR_MS.
function mistimed_leader.update(leader_id)
  -- How far this clock is ahead of the majority's, or 0 if it is not known to be wrong.
  local error_ms = core.clock_error_ms(core.wall_ms())
  if error_ms == 0 then
    since_ms = nil
  elseif leader_id == core.info().id then
    since_ms = since_ms or core.now_ms()
  elseif leader_id then -- An election does not count, because this node may win it again.
    since_ms = nil
  end
  local cause
  if since_ms and core.now_ms() - since_ms >= ERROR_MS then
    cause = ("no scheduled run starts: the leader's clock is %d s %s the majority"):format(
      math.abs(error_ms) // 1000,
      error_ms > 0 and "ahead of" or "behind"
    )
  end
  host.set_problem("leader_clock_wrong", "", cause)
end

function mistimed_leader.must_hand_over()
  return since_ms ~= nil
end

--- Makes one attempt to transfer the leadership.
function mistimed_leader.hand_over()
  local successor = transfer.find_successor()
  -- If all clocks have just been stepped, the voters' new times may have arrived in the meantime.
  if successor and core.clock_error_ms(core.wall_ms()) ~= 0 then
    -- A script may try to return the leadership to this node. The successor must make such requests
    -- back off.
    rotation.record_unwilling(core.info().id)
    sharing.send(successor)
    transfer.hand_over {
      successor = successor,
      reason = "the wall clock differs from that of the majority",
      log_level = "warn",
      is_urgent = true,
    }
  end
end

core.on("health_change", function(ev)
  if ev.code == "clock_skew" then
    host.notify()
  end
end, { name = "leadership" })

return mistimed_leader
