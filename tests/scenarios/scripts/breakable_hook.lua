-- Has a commit hook that fails while the key "broken" is true, and records the resolutions that its
-- health_change hook receives. With the setting `once`, the app raises one uncaught error instead.
local mk = require "moonkeeper"

local settings = mk.config.declare { once = { type = "boolean", default = false } }
if settings.once then
  mk.timer.after(1000, function()
    error "once"
  end)
  return
end

mk.on("commit", function()
  assert(not mk.kv.get("broken", { read = "local" }), "the hook is broken")
end, { name = "breakable", machine = "kv" })

mk.on("health_change", function(ev)
  if ev.resolved then
    assert(mk.kv.set("resolved/" .. ev.code, true))
  end
end)
