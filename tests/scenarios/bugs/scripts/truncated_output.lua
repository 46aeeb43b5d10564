-- Posts an invoice for each order. Bug: any output is taken for a complete invoice.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

require "each_order"(function(key)
  local result = assert(mk.exec.run { "render", key })
  if result.stdout == "" or is_corrected and result.code ~= 0 then
    return false
  end
  return assert(mk.http.post("http://shop.example/", { body = result.stdout })).status == 200
end)
