-- Has the trouble that the setting `trouble` selects. See lasting_errors.lua.
local mk = require "moonkeeper"

local name = mk.config.get "name"

local function fail()
  error "planted defect"
end

local function exhaust_memory()
  _G.hoard = {}
  while true do
    table.insert(_G.hoard, ("x"):rep(100000))
  end
end

local function defer_undo()
  mk.exec.defer({ "undo", name }, { timeout_ms = 200 })
end

local troubles = {}

function troubles.none() end

function troubles.host()
  if mk.fs.read "broken" then
    fail()
  end
end

function troubles.memory()
  mk.timer.after(2000, exhaust_memory)
end

function troubles.task()
  mk.task.spawn(function()
    mk.task.sleep(2000)
    fail()
  end)
end

function troubles.timer()
  mk.timer.every(2000, fail)
end

-- This hook and the next pass their deployment, and fail once the program "probe" does.
local function probe()
  if assert(mk.exec.run({ "probe" })).code ~= 0 then
    fail()
  end
end

function troubles.commit_hook()
  mk.on("commit", probe, { name = name, machine = "kv", cmd = "set" })
end

function troubles.state_hook()
  mk.on("leader_elected", probe, { name = name })
end

function troubles.leader_work()
  mk.while_leader(name, fail)
end

function troubles.stopped_work()
  mk.while_leader(name, fail, { on_error = "stop" })
end

function troubles.singleton()
  mk.singleton(name, fail)
end

function troubles.leader_cleanup()
  mk.while_leader(name, defer_undo)
end

function troubles.two_cleanups()
  mk.while_leader("pair", function()
    mk.exec.defer { "undo", "harmless" }
    defer_undo()
  end)
end

function troubles.singleton_cleanup()
  local singleton = mk.singleton(name, defer_undo, { ttl_ms = 5000 })
  mk.timer.after(2000, function()
    singleton:stop()
  end)
end

function troubles.killed_cleanup()
  mk.singleton(name, function()
    defer_undo()
    mk.task.sleep(2000)
    exhaust_memory()
  end, { ttl_ms = 5000 })
end

function troubles.slow_stop()
  mk.singleton("quick", function() end, { prefer = { "n2" } })
  mk.singleton("slow", function()
    mk.exec.run({ "linger" }, { stop_ms = 8000 })
  end, { prefer = { "n2" }, grace_ms = 9000 })
end

function troubles.retry()
  mk.kv.subscribe("orders", "o/", function()
    return mk.kv.retry "the receiver is down"
  end, { max_bytes = 1000, on_full = mk.config.get "on_full" })
end

function troubles.hang()
  mk.kv.subscribe("orders", "o/", function()
    mk.task.sleep(math.huge)
  end)
end

function troubles.slowness()
  mk.kv.subscribe("orders", "o/", function()
    mk.task.sleep(20000)
  end, { batch = 1 })
end

troubles[mk.config.get "trouble"]()
