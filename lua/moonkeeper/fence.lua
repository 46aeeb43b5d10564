-- The `fence` option of proposals.
--
-- The node checks a leadership token against the current leadership. It checks the token of a lock or a
-- singleton against the creation index of the holder's key, which is deleted before the next holder starts.
-- The key of `lead` names its run, which the leader checks (src/node/requests/leader_runs.h).
local core = require "moonkeeper.core"

local fence = {}

-- The locks and singletons that this application holds or has held, by token. Tokens are log indexes, so they
-- cannot be confused with each other or with leadership tokens.
local holders = setmetatable({}, { __mode = "v" })

--- Makes an mk.Lock or mk.Held, and its token, valid as a fence.
---@param holder { token: integer, key: string }
function fence.register(holder) holders[holder.token] = holder end

--- Returns true if the value is a named fence { name, token }, which the kv state machine checks itself.
function fence.is_named(value) return type(value) == "table" and holders[value.token] ~= value end

--- Returns the options of a proposal with the fence in the form that the node expects. Raises an error if
--- the fence is invalid.
function fence.resolve(opts)
  local value = opts.fence
  if value == nil then return opts end
  local resolved = {}
  for name, option in pairs(opts) do resolved[name] = option end
  if fence.is_named(value) then
    core.usage_error("a fence { name =, token = } applies only to a single kv write or operation; "
      .. "pass the lock, the singleton's held object or lead instead")
  elseif type(value) == "table" or getmetatable(value) == "lead" then
    resolved.fence, resolved.fence_key = value.token, value.key
  elseif type(value) == "number" then
    resolved.fence_key = holders[value] and holders[value].key
  else
    core.usage_error("fence must be lead, a lock, a singleton's held object or a token, got " .. type(value))
  end
  return resolved
end

return fence
