-- Bugs in state machines. unit/machine/test_machine_errors.c covers which errors count as bugs.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local function start()
  local c = t.cluster { n = 1 }
  c:start()
  return c, c:wait_leader()
end

local function deploy(c, command)
  local opts = { config = { command = command }, trial_ms = 2000 }
  return c:deploy("shop", "tests/scenarios/scripts/faulty", opts)
end

local function find_problem(node)
  for _, problem in ipairs(t.ok(node:status()).problems) do
    if problem.code == "machine_error" then
      return problem
    end
  end
end

t.it(
  "a bug fails the trial of the app that proposed the command, and a rejection does not",
  function()
    local c <close>, node = start()
    t.ok(deploy(c, "refuse"))
    t.eq(find_problem(node), nil)
    t.match(select(2, deploy(c, "crash")).message, "faulty:2: attempt to perform arithmetic")
    t.match(
      select(2, deploy(c, "spin")).message,
      "faulty:11: command exceeded the instruction limit"
    )
  end
)

t.it("the commands of clients and operators do not fail a trial [slow]", function()
  local c <close>, node = start()
  c:allow_errors "faulty:2:"
  local deployment = mk.task.spawn(deploy, c)
  c:run_for(1000)
  t.eq(select(2, c:propose("faulty", "crash")).code, "machine_error")
  t.match(select(2, node:call("shop", "crash")).message, "faulty:2:")
  t.ok(deployment:join())
end)

t.it("status names the machine, its app and the line until the bug is past [slow]", function()
  local c <close>, node = start()
  t.ok(deploy(c))
  c:query("faulty", "crash")
  t.eq(find_problem(node).subject, "shop/faulty")
  t.match(find_problem(node).cause, "faulty:2:")
  c:run_for(121000)
  t.eq(find_problem(node), nil, "two minutes later")

  c:propose("faulty", "spin")
  t.match(find_problem(node).cause, "faulty:11:")
  c:crash(1)
  c:restart(1)
  c:wait_leader()
  c:run_for(1000)
  t.eq(find_problem(node), nil, "after a replay")

  c:propose("faulty", "crash")
  t.ok(find_problem(node))
  t.ok(c:remove_app "shop")
  c:run_for(1000)
  t.eq(find_problem(node), nil, "without the app")
end, { timeout_ms = 300000 })

t.it("an app gets only half of the capacity for pending commands [slow]", function()
  local c <close> = start()
  t.ok(c:deploy("writer", "tests/scenarios/scripts/large_writes.lua", { trial_ms = 0 }))
  t.ok(c:propose("kv", "set", { key = "go", value = true }))
  c:run_for(6000)
  t.eq(t.ok(c:query("kv", "get", { key = "results" })).value, { ok = 34, busy = 46 })
end, { seeds = 1 })
