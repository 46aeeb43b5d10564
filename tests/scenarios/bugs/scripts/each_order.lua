-- Calls handle(key) for each order on the leader, until it returns a true value.
local mk = require "moonkeeper"

return function(handle)
  mk.while_leader("orders", function(lead)
    while true do
      for _, order in ipairs(assert(mk.kv.list "order/")) do
        if handle(order.key) then
          assert(mk.kv.delete(order.key, { fence = lead }))
        end
      end
      mk.task.sleep(1000)
    end
  end)
end
