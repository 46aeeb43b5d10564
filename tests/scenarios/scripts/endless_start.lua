-- A singleton that never finishes starting.
local mk = require "moonkeeper"

mk.singleton("web", function(held) held:set_starting(true) end, { start_ms = 5000 })
