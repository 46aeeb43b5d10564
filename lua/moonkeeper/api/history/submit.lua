-- Passes an event from the calling app to the recorder, which writes the event history and runs in
-- the app manager's Lua state.
local core = require "moonkeeper.core"

---@param event table A partial record; see apps/history/journal.lua. If its field `lapse`
--- describes the lapse of a lease (history.Lapse), the recorder adds the cause to the message.
return function(event)
  event.app = core.info().app
  event.message = event.message and core.mask_secrets(event.message)
  core.emit("moonkeeper.history", event)
end
