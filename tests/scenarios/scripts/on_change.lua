-- Runs the code in the setting `code` at the start, and again in place whenever the settings
-- change.
local mk = require "moonkeeper"

local environment = setmetatable({ mk = mk }, { __index = _G })

local function run(code)
  assert(load(code, "=code", "t", environment))()
end

run(mk.config.get "code")
mk.config.on_change(function(new)
  run(new.code)
end)
