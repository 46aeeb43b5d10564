-- Recognizes a node that does not apply the log. Such a node keeps its work, but sees no operator's command.

local STOPS_APPLYING = {
  apply_stalled = true,
  disk_full = true,
  disk_stalled = true,
  disk_unwritable = true,
  quarantined = true,
  stuck = true,
}

local lagging = {}

--- Returns a text that names the node, its problem and the way out, or nil if the node applies the log.
---@param status table? The node's reply to the method "status".
function lagging.describe(status)
  -- A leader applies what the other voters have stored, even while its own disk fails.
  if not status or status.role == "leader" then
    return nil
  end
  for _, problem in ipairs(status.problems) do -- A cause is listed before its symptoms.
    if STOPS_APPLYING[problem.code] then
      local text = "%s cannot follow commands, because it does not apply the log: %s. %s. "
        .. "To move its work without that, stop the node"
      return text:format(status.id, problem.cause, problem.remedy)
    end
  end
  return nil
end

return lagging
