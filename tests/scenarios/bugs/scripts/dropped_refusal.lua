-- Posts each order. Bug: a timeout is the only error after which the request is repeated.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

require "each_order"(function(key)
  local response, err = mk.http.post("http://shop.example/", { body = key })
  if response then
    return response.status == 200
  end
  return not is_corrected and err.code == "unreachable"
end)
