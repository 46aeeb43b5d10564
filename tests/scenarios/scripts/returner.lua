-- Leader-only work that returns at once.
local mk = require "moonkeeper"

mk.while_leader("work", function() end)
