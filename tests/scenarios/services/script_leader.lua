-- Tests bundled:leader with the default timeouts. failing_leader_work.lua covers repeated failures.
local t = require "moonkeeper.test"

t.requires "sim"

local c

local function program(name, argv0)
  return { name = name, argv = { argv0 or name }, stop_ms = 8000 }
end

local function deploy(...)
  return c:deploy("leader", "bundled:leader", { config = { programs = { ... } }, trial_ms = 1000 })
end

local function wait_start(name, count, timeout_ms)
  return c:run_until(function()
    return c:programs(name)[count]
  end, timeout_ms, "a start of " .. name)
end

t.before_each(function()
  c = t.cluster {}
  c:program "web"
  c:program("slow", { stop_ms = 7000 })
  c:program("brief", { run_ms = 100 })
  c:start()
  t.ok(deploy(program "web"))
end)

t.it(
  "starts a program on the next leader within an election timeout after a host failure",
  function()
    c:crash(wait_start("web", 1, 0).node, { host = true })
    t.eq(wait_start("web", 2, 1300).node, c:leader().id)
    c:check_no_overlap { program = "web" }
  end
)

t.it("restarts a program that exits [slow]", function()
  c:allow_errors "web exited with code 1"
  c:inject { fault = "host_error", mock = "web", target = c:leader().id, for_ms = 100 }
  wait_start("web", 2, 1500)
end)

t.it("restarts a program in place if it exits after long runs [slow]", function()
  c:allow_errors "web exited with code 1"
  local first = c:leader().id
  c:program("late", function(node)
    return { run_ms = node.id == first and 12000 or math.huge, code = 1 }
  end)
  t.ok(deploy(program("web", "late")))
  t.eq(wait_start("late", 3, 30000).node, first)
end)

t.it("gives a program its stop_ms before a transfer [slow]", function()
  t.ok(deploy(program "slow"))
  local started_ms = c:now_ms()
  t.ok(c:transfer())
  wait_start("slow", 2, 1000)
  t.ge(c:now_ms() - started_ms, 7000)
  c:check_no_overlap { program = "slow" }
end)

t.it("leaves an unchanged program running during a deployment [slow]", function()
  t.ok(deploy(program "web", program "slow"))
  t.ok(deploy(program "slow"))
  t.eq({ #c:programs "web", #c:programs "slow" }, { 1, 1 })
  t.ok(c:programs("web")[1].ended_ms)
end)

for argv0, cause in pairs { brief = "web exited with code 0", missing = "missing" } do
  t.it(("rolls back a deployment of a program that is %s [slow]"):format(argv0), function()
    c:allow_errors(cause)
    t.match(tostring(select(2, deploy(program("web", argv0)))), cause)
    wait_start("web", 2, 3000)
  end)
end

t.it("rejects a placement, which the leader might not satisfy [slow]", function()
  t.match(tostring(select(2, deploy { name = "web", argv = { "web" }, nodes = { "n1" } })), "nodes")
  t.eq(#c:programs "web", 1)
end)

t.it("kills a program after its stop_ms without a script error [slow]", function()
  c:program("hangs", { ignores_stop = true })
  t.ok(deploy(program "hangs"))
  local old = c:leader()
  t.ok(c:transfer())
  wait_start("hangs", 2, 1000)
  t.eq(t.ok(old:status()).problems, {})
end)

t.it("rolls back a broken program that starts only after a slow stop [slow]", function()
  c:allow_errors "exited with code 0"
  t.ok(deploy(program("web", "slow")))
  t.match(tostring(select(2, deploy(program("web", "brief")))), "exited with code 0")
end)
