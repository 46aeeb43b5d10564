-- Delays shutdown with a hook that keeps writing. The delay is longest on n3. Emits an event when
-- leader work starts.
local mk = require "moonkeeper"

-- The delays differ so that the nodes do not exit together. A leadership transfer to a node that is
-- exiting would not end until it timed out.
local DELAYS_MS = { n1 = 1000, n2 = 1200, n3 = 1500 }

mk.on("shutdown", function()
  local end_ms = mk.time.now_ms() + DELAYS_MS[mk.info().id]
  while mk.time.now_ms() < end_ms do
    mk.kv.set("left", mk.info().id)
    mk.task.sleep(1)
  end
end, { timeout_ms = 20000 })

mk.while_leader("work", function(lead)
  mk.emit("work.started", { token = lead.token })
  while true do
    mk.task.sleep(100)
  end
end)
