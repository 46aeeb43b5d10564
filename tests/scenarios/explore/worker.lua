-- A worker never runs on two nodes at once, and always runs again after the faults.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local singleton = require "lib.singleton"
local wait_healthy = require "lib.wait_healthy"

t.requires "sim"

local function give_order(c, name, state)
  local args = {
    key = ("mk.control/singleton/worker/%s/order"):format(name),
    value = { state = state, action = "ordered" },
  }
  while not c:propose("kv", "set", args) do
    mk.task.sleep(100)
  end
end

t.it("workers are exclusive", function()
  local workers = {
    { name = "a", argv = { "a" }, stop_ms = 300 },
    { name = "b", argv = { "b" }, stop_ms = 300 },
  }
  local c <close> = t.cluster { scripts = { "bundled:worker" }, config = { workers = workers } }
  c:program("a", { ignores_stop = math.random(3) == 1 })
  c:program("b", { run_ms = { 10, 5000 }, stop_ms = 200 })
  local broken_node = math.random(3)
  c:program("b", { run_ms = 10, code = 1, node = broken_node })
  c:start()
  -- An operator stops, starts and restarts "a" in the meantime. The last order starts it.
  local operator = mk.task.spawn(function()
    for _, state in ipairs { "stopped", false, false } do
      mk.task.sleep(math.random(1000, 5000))
      give_order(c, "a", state or nil)
    end
  end)
  c:explore { for_ms = 20000 }
  operator:join()
  for _, name in ipairs { "a", "b" } do
    singleton.wait_for(c, name)
    c:check_no_overlap { program = name }
    c:check_token_order { program = name }
  end
  c:program "b"
  c:program("b", { node = broken_node })
  wait_healthy(c, 180000) -- A step of the wall clock prolongs the warning about a failure.
end, { seeds = 3, timeout_ms = 400000 })
