-- Replies to calls with the configured version. Fails to load if config.broken is set.
local mk = require "moonkeeper"

mk.cluster.handle("version", function()
  return mk.config.get "version"
end)
mk.on("config_change", function(ev)
  mk.emit("responder.changed", { app = ev.app, keys = ev.keys })
end)
if mk.config.get "broken" then
  error("broken on purpose")
end
