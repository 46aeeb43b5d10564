-- Pays each order, and then removes it. Bug: a payment that was not recorded is sent again.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.while_leader("pay", function(lead)
  while true do
    for _, order in ipairs(assert(mk.kv.list "order/")) do
      local headers = is_corrected and { ["idempotency-key"] = order.key } or nil
      local response =
        mk.http.post("http://bank.example/pay", { body = order.key, headers = headers })
      if response and response.status == 200 then
        assert(mk.kv.delete(order.key, { fence = lead }))
      end
    end
    mk.task.sleep(1000)
  end
end)
