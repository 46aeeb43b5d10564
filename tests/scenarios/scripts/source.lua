-- Runs the code in the setting `source`; see lib/source_app.lua.
local mk = require "moonkeeper"

local environment = setmetatable({ mk = mk }, { __index = _G })

function environment.note(value)
  mk.emit("my.note", value)
end

function environment.idle()
  mk.task.sleep(math.huge)
end

assert(load(mk.config.get "source", "=app", "t", environment))()
