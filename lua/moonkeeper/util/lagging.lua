-- Recognizes a node that does not apply the log. Such a node keeps its work, but sees no operator's
-- command.

local STOPS_APPLYING = { apply_stalled = true, disk_full = true, quarantined = true, stuck = true }
-- A node with one of these problems applies entries for as long as it can hold them in memory.
local CAN_STOP_APPLYING = { disk_stalled = true, disk_unwritable = true }

local lagging = {}

--- Returns the node's problem and the way out, as a sentence without its subject, or nil if the
--- node applies the log.
---@param status table? The node's reply to the method "status".
function lagging.explain(status)
  -- A leader applies what the other voters have stored, even while its own disk fails.
  if not status or status.role == "leader" then
    return nil
  end
  -- Only a problem in STOPS_APPLYING proves that the node lags. The text nevertheless quotes the
  -- first problem of either set, because a cause is listed before its symptoms.
  local first
  for _, problem in ipairs(status.problems) do
    if STOPS_APPLYING[problem.code] or CAN_STOP_APPLYING[problem.code] then
      first = first or problem
    end
    if STOPS_APPLYING[problem.code] then
      local text = "cannot follow commands, because it does not apply the log: %s. %s. "
        .. "Alternatively, stop the node, which moves its work"
      return text:format(first.cause, first.remedy)
    end
  end
  return nil
end

--- Like explain(), but begins with the name of the node.
function lagging.describe(status)
  local text = lagging.explain(status)
  return text and status.id .. " " .. text
end

return lagging
