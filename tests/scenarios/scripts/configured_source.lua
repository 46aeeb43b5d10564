-- Runs the Lua code in the setting "source".
local mk = require "moonkeeper"

assert(load(mk.config.get "source", "=source", "t", setmetatable({ mk = mk }, { __index = _G })))()
