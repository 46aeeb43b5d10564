-- Tests role_file.lua. Run `moonkeeper test .` in this directory.
local t = require "moonkeeper.test"

t.it("updates the files after a failover", function()
  local c <close> = t.cluster { scripts = { "role_file.lua" } }
  c:start()
  local old = c:wait_leader()
  c:run_for(1000)
  c:crash(old.id)
  local new = c:wait_leader()
  c:start(old.id)
  c:run_for(5000)
  t.eq(new:read_file "role", "leader\n")
  t.eq(old:read_file "role", "follower\n")
end)
