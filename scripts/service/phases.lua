-- The phases of a group on its holder (see service.holder). group.phase keeps its value when a
-- tenure ends, which can happen in any phase, and each tenure begins with "starting".
local mk = require "moonkeeper"

-- For each phase, the phases that can follow it, and when they do.
local TRANSITIONS = {
  -- This node has never held the group.
  none = {
    starting = "the first tenure begins",
  },
  -- The parts are starting, or the check has yet to pass.
  starting = {
    waiting = "another group has locked one of the parts",
    running = "the parts are up, and the check has passed",
    unmanaged = "an operator has ordered maintenance, possibly in an earlier tenure",
    stopping = "the tenure of a group with units is ending",
  },
  -- The holder waits for the locks of the parts.
  waiting = {
    starting = "it has the locks, or the next tenure begins",
  },
  -- The parts are up, and are being monitored. The units also stop for a handover in this phase.
  running = {
    starting = "a unit is restarted, the stop for a handover has failed, or the next tenure begins",
    unmanaged = "an operator has ordered maintenance",
    stopping = "the tenure of a group with units is ending",
  },
  -- The parts run on their own.
  unmanaged = {
    starting = "the maintenance ends, or the next tenure begins",
  },
  -- The tenure is ending, and the units stop.
  stopping = {
    starting = "the next tenure begins",
  },
}

local phases = {}

--- Sets group.phase, which may already have that value. A transition that is not in the table is a
--- bug. It raises an error only in simulation, because that would stop a service that may be
--- working.
function phases.set(group, phase)
  local previous = group.phase or "none"
  if phase ~= previous and not TRANSITIONS[previous][phase] then
    if mk.info().simulated then
      error(("%s cannot go from the phase %s to %s"):format(group.title, previous, phase), 2)
    end
    mk.log.error(
      group.kind.name .. ": unexpected change of phase",
      { name = group.name, from = previous, to = phase }
    )
  end
  group.phase = phase
end

return phases
