-- Tests a renewal with the settings in tls.lua. Run `moonkeeper test tls_test.lua` in this
-- directory. Programs with the same argv[1] share a mock, so that of `sh` would also replace the
-- job in renew.lua.
local t = require "moonkeeper.test"

t.it("installs a renewed pair", function()
  local c <close> = t.cluster { scripts = { "bundled:template" }, config = "tls.lua" }
  c:model_hosts():start_unit(1, "nginx.service")
  c:program("sh", { run_ms = 100 })
  c:start()
  c:wait_leader()
  for _, text in ipairs { "first", "renewed" } do
    c:propose("kv", "txn", {
      ops = {
        { op = "set", key = "tls/crt", value = text },
        { op = "set", key = "tls/key", value = text },
      },
    })
    c:run_for(15000)
    t.eq(c:node(1):read_file "/etc/nginx/site.key", text)
  end
end)
