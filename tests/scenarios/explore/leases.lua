-- The lease library: singletons, locks, cleanup commands and subscriptions.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local singleton = require "lib.singleton"
local wait_healthy = require "lib.wait_healthy"

t.requires "sim"

local function first_argument(run)
  return run.arguments:match "%S+"
end

local function start(options)
  local c = t.cluster(options)
  c:program("undo", { run_ms = 30 })
  return c
end

-- A holder's work and then its cleanup end before the next holder starts.
local function check_holders(c)
  c:check_no_overlap { program = { "work", "undo" } }
  c:check_token_order {
    program = { "work", "undo" },
    token = first_argument,
    key = function()
      return ""
    end,
  }
  c:check_at_most_once { program = "work" }
  wait_healthy(c, 30000)
end

for _, way in ipairs { "local", "deployed" } do
  t.it(
    ("a singleton has one holder and returns to the preferred node (%s app)"):format(way),
    function()
      local script = "tests/scenarios/scripts/service.lua"
      local config = { checks = true, options = { prefer = { "n1", "n2" }, ttl_ms = 5000 } }
      local c <close> = start(way == "local" and { scripts = { script }, config = config } or {})
      c:program("work", { stop_ms = 20, faults = {} }) -- The script does not restart it.
      c:start()
      if way == "deployed" then
        t.ok(c:deploy("service", script, { config = config, trial_ms = 0 }))
      end
      c:explore { for_ms = 10000, exclude = { "move" } } -- A move overrides the preference.
      c:run_until(function()
        return singleton.wait_for(c, "work").node == 1
      end, 60000, "n1 is the holder")
      check_holders(c)
    end,
    { timeout_ms = 120000 }
  )
end

t.it(
  "singletons stay exclusive and available while an operator drains nodes and moves them",
  function()
    local c <close> = start {}
    c:program("work", { stop_ms = 20, faults = {} }) -- The script does not restart it.
    c:start()
    t.ok(
      c:deploy(
        "placed",
        "tests/scenarios/scripts/placed.lua",
        { config = { count = 2 }, trial_ms = 0 }
      )
    )
    local operator = mk.task.spawn(function()
      for id = 1, 2 do
        c:drain(id, 2000)
        repeat
          c:run_for(100)
        until c:undrain(id)
        local holder = c:query("kv", "get", { key = "lock/singleton/s1/holder" }) or {}
        c:propose(
          "kv",
          "set",
          { key = "mk.control/singleton/s1", value = { token = holder.version } }
        )
        c:run_for(1000)
      end
    end)
    c:explore { for_ms = 5000 }
    operator:join()
    wait_healthy(c, 30000, 2) -- The operator has drained two nodes.
    t.ok(c:drain(3))
    local running = {}
    for _, run in ipairs(c:programs "work") do
      if not run.ended_ms then
        running[first_argument(run)] = run.node ~= 3
      end
    end
    t.eq(running, { s1 = true, s2 = true })
    c:check_no_overlap { program = "work", key = first_argument }
  end,
  { timeout_ms = 120000 }
)

t.it("nested locks are exclusive and are always released", function()
  local c <close> = start { scripts = { "tests/scenarios/scripts/nested_locks.lua" } }
  c:program("work", { run_ms = { 100, 1500 }, stop_ms = 20 })
  c:start()
  c:explore { for_ms = 10000 }
  local since_ms = c:now_ms()
  c:run_until(function()
    c:run_for(1000)
    local has_run = {}
    for _, run in ipairs(c:programs "work") do
      has_run[run.node] = run.started_ms > since_ms
    end
    return has_run[1] and has_run[2] and has_run[3]
  end, 40000, "every node acquires the locks again")
  check_holders(c)
end)

t.it("a subscription delivers every change in order", function()
  local c <close> = t.cluster { scripts = { "tests/scenarios/scripts/subscriber.lua" } }
  local delivered = 0
  c:http_server("http://sink.example/", function(_, request)
    for _, change in ipairs(mk.json.decode(request.body)) do
      t.le(change.value, delivered + 1, "no change is skipped")
      delivered = math.max(delivered, change.value)
    end
  end)
  c:start()
  c:run_for(1000) -- Earlier writes would precede the subscription.
  local client = mk.task.spawn(function()
    for value = 1, 10 do
      local args = { key = "o/" .. value % 3, value = value }
      repeat
      until c:propose("kv", "set", args, { idempotency_key = tostring(value) })
      c:run_for(math.random(1500))
    end
  end)
  c:explore { for_ms = 10000 }
  client:join()
  c:run_until(function()
    return delivered == 10
  end, 100000, "all changes are delivered")
end, { timeout_ms = 200000 })
