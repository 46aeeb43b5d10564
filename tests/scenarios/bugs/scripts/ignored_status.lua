-- Posts each order. Bug: the status 429 counts as a permanent rejection.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

require "each_order"(function(key)
  local response = mk.http.post("http://shop.example/", { body = key })
  if not response or response.status >= 500 then
    return false
  end
  return not (is_corrected and response.status == 429)
end)
