-- Every node checks a permission before it acts. Bug: a local read can be stale.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.http.route("GET", "/allowed", function()
  local value, err = mk.kv.get("allowed", { read = is_corrected and "linearizable" or "local" })
  if value == nil then
    return { status = 503, body = tostring(err) }
  end
  return { body = tostring(value) }
end)
