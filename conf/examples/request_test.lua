-- Tests settings of bundled:request on a simulated cluster. To test your own, replace `settings`
-- with the name of their file. Run `moonkeeper test request_test.lua` in this directory.
local t = require "moonkeeper.test"

local settings = { path = "/req", timeout_ms = 2000 }

t.it("stores a request", function()
  local c <close> = t.cluster { scripts = { "bundled:request" }, config = settings }
  c:start()
  t.eq(c:wait_leader():http("POST", "/req", "hello").status, 200)
end)
