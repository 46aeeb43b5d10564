-- Leader-only work that fails unless its request succeeds. With has_neighbor, there is also healthy work.
local mk = require "moonkeeper"

mk.while_leader("post", function()
  while true do
    assert(assert(mk.http.post("http://feed.example/", { timeout_ms = 2000 })).status == 200, "rejected")
    mk.task.sleep(1000)
  end
end)

if mk.config.get("has_neighbor", false) then
  mk.while_leader("neighbor", function() mk.task.event():wait() end)
end
