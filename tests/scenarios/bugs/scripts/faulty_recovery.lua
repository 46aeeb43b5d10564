-- Resumes the shipments of an earlier leader. Bug: recovery removes the intent before it acts, so a
-- second fault during recovery loses the order.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local function ship(order)
  repeat
    local result = mk.exec.run { "ship", order }
  until result and result.code == 0
end

mk.while_leader("ship", function(lead)
  for _, intent in ipairs(assert(mk.kv.list "intent/")) do
    if is_corrected then
      ship(intent.value)
    end
    repeat
    until mk.kv.delete(intent.key)
    if not is_corrected then
      ship(intent.value)
    end
  end
  while true do
    for _, order in ipairs(assert(mk.kv.list "order/")) do
      local intent = "intent/" .. order.key
      assert(
        mk.kv.txn(
          { { op = "delete", key = order.key }, { op = "set", key = intent, value = order.key } },
          { fence = lead }
        )
      )
      ship(order.key)
      assert(mk.kv.delete(intent))
    end
    mk.task.sleep(1000)
  end
end)
