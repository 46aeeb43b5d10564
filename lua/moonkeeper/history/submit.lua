-- Passes an event from the calling app to the recorder, which runs in the app manager's Lua state.
local core = require "moonkeeper.core"

---@param event table A partial record; see README.md.
return function(event)
  event.app = core.info().app
  core.emit("moonkeeper.history", event)
end
