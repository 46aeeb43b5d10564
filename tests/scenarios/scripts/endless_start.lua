-- A singleton that never finishes starting.
local mk = require "moonkeeper"

mk.singleton("web", function(_, singleton)
  singleton:set_starting(true)
end, { start_ms = 5000 })
