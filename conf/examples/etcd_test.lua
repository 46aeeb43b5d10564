-- Tests bundled:etcd on a simulated cluster. Run `moonkeeper test etcd_test.lua` in this directory.
local t = require "moonkeeper.test"

t.it("stores a key", function()
  local c <close> = t.cluster { scripts = { "bundled:etcd" } }
  c:start()
  local leader = c:wait_leader()
  t.eq(leader:http("POST", "/v3/kv/put", '{"key":"Zm9v","value":"YmFy"}').status, 200)
  t.eq(c:query("kv", "get", { key = "foo" }).value, "bar")
end)
