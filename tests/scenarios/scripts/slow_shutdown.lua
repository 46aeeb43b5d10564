-- Delays shutdown with a hook that keeps writing. The delay is longest on n3. Emits an event when
-- leader work starts.
local mk = require "moonkeeper"

mk.on("shutdown", function()
  local end_ms = mk.time.now_ms() + (mk.info().id == "n3" and 1500 or 1000)
  while mk.time.now_ms() < end_ms do
    mk.kv.set("left", mk.info().id)
    mk.task.sleep(1)
  end
end, { timeout_ms = 20000 })

mk.while_leader("work", function(lead)
  mk.emit("work.started", { token = lead.token })
  while true do mk.task.sleep(100) end
end)
