-- Ships each order at least once. Bug: the order is removed before the program has run.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local function ship(key)
  repeat
    local result = mk.exec.run { "ship", key }
  until result and result.code == 0
end

mk.while_leader("ship", function()
  while true do
    for _, order in ipairs(assert(mk.kv.list "order/")) do
      if is_corrected then
        ship(order.key)
      end
      repeat
      until mk.kv.delete(order.key)
      if not is_corrected then
        ship(order.key)
      end
    end
    mk.task.sleep(1000)
  end
end)
