-- The phase of this node's tenure (`held`, a singleton.Held).
--
--   phase          meaning                                         next
--   starting       the work has declared that it is not up yet     any other
--   running        the work is up                                  any other
--   handing_over   guarded work is trying to stop for a handover   ending or, if the stop fails,
--                                                                  back
--   ending         the work is being canceled permanently           none
--
-- The phase is derived instead of stored, because api.lease.holder can also end the tenure: when
-- the lease runs out, or when the app stops. singleton.candidate.handovers describes guarded work.
local phase = {}

--- A move, a drain or a return to a preferred node, for which another node is ready.
---@class singleton.Handover
---@field version integer Log index of the operator's order, or 0 for `prefer`.
---@field reason string

---@return "starting"|"running"|"handing_over"|"ending"
function phase.get(held)
  if phase.is_ending(held) then
    return "ending"
  end
  if held.handover then
    return "handing_over"
  end
  return held.working_since_ms and "running" or "starting"
end

--- Returns true once holder.stop() has been called for the lease of the tenure.
function phase.is_ending(held)
  return held.lease.stop_error ~= nil
end

--- Returns true if the work is stopping, whether permanently or for a handover that may still fail.
function phase.is_stopping(held)
  return phase.is_ending(held) or held.handover ~= nil
end

--- Asks guarded work to stop. If it is already stopping for another handover, this one takes its
--- place. The caller must wake the work, as state.update() does.
---@param handover singleton.Handover
function phase.begin_handover(held, handover)
  held.handover = handover
end

--- Declares that the handover is over, whether or not it has succeeded. Only handovers.guard()
--- calls this.
function phase.end_handover(held)
  held.handover = nil
end

return phase
