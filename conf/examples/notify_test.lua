-- Tests settings of bundled:notify on a simulated cluster. To test your own, replace `settings`
-- with the name of their file. Run `moonkeeper test notify_test.lua` in this directory.
local t = require "moonkeeper.test"

local settings = {
  url = "https://chat.example/hooks/cluster", -- or argv = { "/usr/local/bin/alert", "ops" }
}

t.it("reports a failed host", function()
  local c <close> = t.cluster { scripts = { "bundled:notify" }, config = settings }
  c:http_server("https://chat.example/hooks/cluster", { status = 200 })
  c:start()
  c:run_for(10000)
  local before = #c:http_requests()
  c:crash(3, { host = true }) -- The whole host loses power.
  c:run_until(function()
    return #c:http_requests() > before
  end, 120000)
end, { timeout_ms = 180000 })
