-- Records in seen/NODE/KEY which script generation received each commit. Duplicate deliveries are
-- recorded in twice/NODE/KEY.
local mk = require "moonkeeper"

local seen = mk.metrics.counter("seen_total")
local me, generation = mk.info().id, mk.info().generation

mk.on("commit", function(ev)
  local key = ev.cmd == "set" and ev.args.key:match "^job/.*"
  if not key then
    return
  end
  seen:add()
  local _, err = mk.kv.set("seen/" .. me .. "/" .. key, generation, { if_version = 0 })
  if err and err.code == "conflict" then
    mk.kv.set("twice/" .. me .. "/" .. key, generation)
  end
end, { name = "seen" })
