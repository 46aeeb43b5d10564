-- Runs the program "primary" on the leader. With `fails_in`, it instead fails on every node for as
-- long as the key "neighbor/fails" is true.
local mk = require "moonkeeper"

local fails_in = mk.config.get "fails_in"
local after_ms = mk.config.get("after_ms", 0)

local function check()
  assert(not mk.kv.get "neighbor/fails", "planted defect")
end

local function keep_checking()
  while true do
    mk.task.sleep(after_ms)
    check()
  end
end

if fails_in == "main_chunk" then
  keep_checking()
elseif fails_in == "work" then
  mk.while_leader("poll", keep_checking)
elseif fails_in == "timer" then
  mk.while_leader("poll", function()
    mk.timer.every(after_ms, check)
  end)
else
  mk.while_leader("primary", function()
    mk.exec.run { "primary" }
    error "exited"
  end, { settle_ms = mk.config.get("settle_ms", 0) })
end
