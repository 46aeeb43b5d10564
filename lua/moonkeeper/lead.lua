-- Completes the holder object that mk.while_leader passes to its callback.
local core = require "moonkeeper.core"

local Lead = core.lead_methods()

function Lead:release()
  -- A former holder must not end a later leadership of this node.
  if not self:is_valid() then return true end
  local _, err = core.request("transfer", nil, nil)
  if err then return nil, err end
  return true
end
