-- The reasons for which an update fails. A reason is a string if the keys, the template or the
-- service are at fault. Any other reason is an object that has its own remedy, and that tostring()
-- converts to its message.
local DEFAULT_REMEDY = "Correct the keys, the template or the service. "
  .. "To see the result, run moonkeeper template render FILE DESTINATION"

local Reason = {}

function Reason:__tostring()
  return self.message
end

local failure = {
  CLUSTER = "Resolve the cluster's other problems, such as a missing leader or a full disk",
  FILES = "Check the free space and the permissions of the destination's directory",
}

--- Returns a reason with this remedy, such as failure.CLUSTER.
function failure.new(message, remedy)
  return setmetatable({ message = message, remedy = remedy }, Reason)
end

--- Returns the remedy for any reason.
function failure.get_remedy(reason)
  return getmetatable(reason) == Reason and reason.remedy or DEFAULT_REMEDY
end

--- Raises an error if a request to the cluster has failed. `action` completes the phrase "cannot
--- ...".
function failure.check_request(action, err)
  if err then
    error(failure.new(("cannot %s: %s"):format(action, err), failure.CLUSTER))
  end
end

return failure
