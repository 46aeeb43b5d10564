-- Ships the existing orders and then watches for new ones. Bug: an order that arrives in between is
-- missed.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local function ship(key)
  repeat
    local result = mk.exec.run { "ship", key }
  until result and result.code == 0
  repeat
  until mk.kv.delete(key)
end

mk.while_leader("ship", function()
  if not is_corrected then
    for _, order in ipairs(assert(mk.kv.list "order/")) do
      ship(order.key)
    end
  end
  for change in mk.kv.watch("order/", { initial = is_corrected }) do
    if change.value then
      ship(change.key)
    end
  end
end)
