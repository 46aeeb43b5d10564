-- Returns the entry of mk.cluster.members() that has this ID, or nil.
local core = require "moonkeeper.core"

return function(id)
  for _, member in ipairs(core.members()) do
    if member.id == id then
      return member
    end
  end
  return nil
end
