-- Mirrors the keys under "w/" in memory and emits them in response to "mirror.request".
local mk = require "moonkeeper"

local mirror, collected, last, synced, gaps = {}, {}, 0, false, 0

mk.on("mirror.request", function()
  mk.emit("mirror.dump", { keys = synced and mirror or mk.null, gaps = gaps, last = last })
end)

mk.task.spawn(function()
  for ev in mk.kv.watch("w/", { initial = true }) do
    if ev.type == "gap" then
      synced, collected, gaps = false, {}, gaps + 1
    elseif ev.type == "synced" then
      mirror, synced = collected, true
      last = math.max(last, ev.index)
    else
      if synced then
        -- All changes in a transaction have the same index.
        assert(ev.index >= last, "duplicate or reordered event")
        last = ev.index
      end
      collected[ev.key] = ev.type == "set" and ev.value or nil
    end
  end
end)
