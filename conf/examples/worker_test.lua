-- Tests settings of bundled:worker on a simulated cluster. To test your own, replace `settings`
-- with the name of their file. Run `moonkeeper test worker_test.lua` in this directory.
local t = require "moonkeeper.test"

local settings = {
  workers = {
    { name = "poller", argv = { "/usr/local/bin/poller", "--once-per", "10s" }, stop_ms = 3000 },
    {
      name = "api",
      argv = { "/usr/local/bin/api" },
      check = { http = "http://127.0.0.1:8080/health" },
    },
  },
}

t.it("moves the poller when its host fails", function()
  local c <close> = t.cluster { scripts = { "bundled:worker" }, config = settings }
  local poller = "/usr/local/bin/poller"
  c:program(poller)
  c:program "/usr/local/bin/api"
  c:http_server("http://127.0.0.1:8080/health", { status = 200 })
  c:start()
  local first = c:run_until(function()
    return c:programs(poller)[1]
  end, 60000)
  c:crash(first.node, { host = true }) -- The whole host loses power.
  c:run_until(function()
    return c:programs(poller)[2]
  end, 60000)
  c:check_no_overlap { program = poller }
end)
