-- Leader-only work that fails unless its request succeeds. With has_neighbor, there is also healthy
-- work.
local mk = require "moonkeeper"

local function post()
  assert(
    assert(mk.http.post("http://feed.example/", { timeout_ms = 2000 })).status == 200,
    "rejected"
  )
end

mk.while_leader("post", function()
  local timer_ms = mk.config.get("timer_ms", 0)
  if timer_ms > 0 then
    return mk.timer.every(timer_ms, post)
  end
  if mk.config.get("has_program", false) then
    mk.exec.run { "feed" }
    error "rejected"
  end
  while true do
    post()
    mk.task.sleep(1000)
  end
end, { on_error = mk.config.get("on_error", "retry") })

if mk.config.get("has_neighbor", false) then
  mk.while_leader("neighbor", function()
    mk.task.event():wait()
  end, { interruptible = mk.config.get "interruptible", settle_ms = mk.config.get "settle_ms" })
end
