-- Tests settings of bundled:service on a simulated cluster. To test your own, replace `settings`
-- with the name of their file. Run `moonkeeper test service_test.lua` in this directory.
local t = require "moonkeeper.test"

local settings = {
  services = {
    {
      name = "web",
      addresses = { { address = "10.0.0.100/24", interface = "eth0" } },
      units = { "srv.mount", "nginx.service" },
      check = { http = "http://127.0.0.1/" },
      stop_ms = 10000,
    },
  },
}

t.it("moves nginx and its address when their host fails", function()
  local c <close> = t.cluster { scripts = { "bundled:service" }, config = settings }
  local hosts = c:model_hosts()
  c:http_server("http://127.0.0.1/", { status = 200 })
  c:start()
  local first = c:run_until(function()
    return hosts:holders("nginx.service")[1]
  end, 60000)
  c:crash(first, { host = true }) -- The whole host loses power.
  c:run_for(40000)
  t.ne(t.ok(hosts:holders("nginx.service")[1]), first)
  t.eq(hosts:holders "10.0.0.100", hosts:holders "nginx.service")
end)
