-- Enqueues one job for each slot. Bug: a write whose outcome is unknown is repeated without an ID.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.while_leader("enqueue", function()
  while true do
    mk.task.sleep(5000)
    local job = ("%s/%d"):format(mk.info().id, math.random(1 << 40))
    repeat
    until mk.kv.create("job/", job, { idempotency_key = is_corrected and job or nil })
  end
end)
