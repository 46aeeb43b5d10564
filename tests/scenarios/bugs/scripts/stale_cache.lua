-- Numbers the invoices on the leader. Bug: the cache is still used when the node leads a second
-- time.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local last

mk.while_leader("invoice", function(lead)
  if not last or is_corrected then
    local value, err = mk.kv.get "invoice"
    assert(not err, err)
    last = value or 0
  end
  while true do
    last = last + 1
    assert(mk.kv.set("invoice", last, { fence = lead }))
    mk.exec.run { "invoice", tostring(last) }
    mk.task.sleep(2000)
  end
end)
