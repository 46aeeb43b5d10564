-- The `fence` option of proposals: a holder, or a copy of its token and key.
--
-- A fenced command is rejected if its holder has lost the lock, singleton or leadership in the meantime.
-- The node checks the token of a lock or a singleton against the creation index of the holder's key, which is
-- deleted before the next holder starts. The key of leader-only work identifies its tenure (one execution of
-- the work), which the leader checks (src/node/requests/tenures.h).
local core = require "moonkeeper.core"

local fence = {}

-- Returns the options of a proposal with the fence in the form that the node expects. Raises an error if
-- the fence is invalid.
function fence.resolve(opts)
  local holder = opts.fence
  if holder == nil then
    return opts
  end
  -- A holder that the C code has created is a userdata, for which getmetatable() returns "holder".
  local has_fields = type(holder) == "table" or getmetatable(holder) == "holder"
  if not has_fields or math.type(holder.token) ~= "integer" or type(holder.key) ~= "string" then
    core.usage_error(
      "fence must be a holder or a copy of its token and key, as in { fence = lead }"
    )
  end
  local resolved = {}
  for name, option in pairs(opts) do
    resolved[name] = option
  end
  resolved.fence = holder.token
  resolved.fence_key = holder.key
  return resolved
end

return fence
