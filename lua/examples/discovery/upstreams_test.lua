-- Tests register.lua together with upstreams.lua.
--
--   $ moonkeeper test upstreams_test.lua
--   upstreams_test.lua
--     ok    removes the backend of a failed host ...
local t = require "moonkeeper.test"

t.it("removes the backend of a failed host", function()
  local c <close> = t.cluster {}
  local hosts = c:model_hosts()
  c:start()
  for id = 1, 3 do
    local address = ("10.0.0.%d:8080"):format(id)
    c:http_server("http://" .. address .. "/", { status = 200 })
    c:node(id):write_file("/etc/moonkeeper/web-address", address)
    hosts:start_unit(id, "nginx.service")
  end
  t.ok(c:deploy("register", "register.lua", { config = "web.lua" }))
  t.ok(c:deploy("nginx", "bundled:template", { config = "upstreams.lua" }))
  local function read()
    return c:node(1):read_file "/etc/nginx/conf.d/web.conf"
  end
  t.match(read(), "10.0.0.3")
  c:crash(3, { host = true })
  c:run_until(function()
    return not read():find "10.0.0.3"
  end, 20000, "the backend is removed")
  t.match(read(), "10.0.0.2")
end)
