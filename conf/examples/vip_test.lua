-- Tests settings of bundled:vip on a simulated cluster. To test your own, replace `settings`
-- with the name of their file. Run `moonkeeper test vip_test.lua` in this directory.
local t = require "moonkeeper.test"

local settings = {
  addresses = {
    {
      address = "10.0.0.100/24",
      interface = "eth0",
      check = { http = "http://127.0.0.1:8404/health" },
    },
  },
}

t.it("moves the address when its link fails", function()
  local c <close> = t.cluster { scripts = { "bundled:vip" }, config = settings }
  local hosts = c:model_hosts()
  c:http_server("http://127.0.0.1:8404/health", { status = 200 })
  c:start()
  local first = c:run_until(function()
    return hosts:holders("10.0.0.100")[1]
  end, 60000)
  hosts:set_link(first, false)
  c:run_for(30000)
  t.eq(#hosts:holders "10.0.0.100", 1)
  t.ne(hosts:holders("10.0.0.100")[1], first)
end)
