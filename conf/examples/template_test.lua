-- Tests settings of bundled:template on a simulated cluster. To test your own, replace `settings`
-- with the name of their file. Run `moonkeeper test template_test.lua` in this directory.
local t = require "moonkeeper.test"

local settings = {
  templates = {
    {
      destination = "/etc/nginx/conf.d/leader.conf",
      user = "root",
      unit = "nginx.service",
      template = [=[
server {
  listen 8000;
  location / { proxy_pass http://<%= leader.host %>:8080; }
}
]=],
    },
  },
}

t.it("writes the file, and leaves nginx running", function()
  local c <close> = t.cluster { scripts = { "bundled:template" }, config = settings }
  local hosts = c:model_hosts()
  for id = 1, 3 do
    hosts:start_unit(id, "nginx.service")
  end
  c:start()
  local function read()
    return c:node(1):read_file "/etc/nginx/conf.d/leader.conf"
  end
  t.match(c:run_until(read, 60000), "proxy_pass http://.+:8080;")
  c:run_for(5000)
  t.eq(hosts:holders "nginx.service", { 1, 2, 3 })
end)
