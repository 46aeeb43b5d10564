-- Books each order with one of two carriers. Bug: a timeout is taken as proof that nothing was
-- booked.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local function book(carrier, order)
  return mk.http.post("http://" .. carrier .. ".example/", { body = order })
end

mk.while_leader("book", function(lead)
  while true do
    for _, order in ipairs(assert(mk.kv.list "order/")) do
      assert(mk.kv.delete(order.key, { fence = lead }))
      local response = book("air", order.key)
      local has_failed = not response or response.status ~= 200
      if is_corrected then
        has_failed = response and response.status ~= 200
      end
      if has_failed then
        book("rail", order.key)
      end
    end
    mk.task.sleep(1000)
  end
end)
