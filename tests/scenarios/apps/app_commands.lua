-- mk.command, mk.unstable.health.publish and restarts. app_operations.py covers the clients and the
-- console.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local APP = "tests/scenarios/scripts/deadlocked.lua"

local function start()
  local c = t.cluster { n = 1 }
  c:start()
  c:wait_leader()
  return c, c:node(1)
end

local function restart(c)
  return core.request("node_call", c.number, 1, "app_restart", { "n1", "app", false, 30000 })
end

t.it("invalid declarations are rejected", function()
  local _ <close>, node = start()
  for call, pattern in pairs {
    ['mk.command("a b", print, { help = "" })'] = "the name must",
    ['mk.command("a", print, {})'] = "help is required",
    ['mk.command("a1", print, { help = "", permission = "obsreve" })'] = "did you mean observe",
    ['mk.command("a", print, { help = "", columns = { 1 } })'] = "columns must",
    ['mk.command("a", print, { help = ("x"):rep(800) })'] = "must not exceed",
    ['for i = 1, 257 do mk.command("a" .. i, print, { help = "" }) end'] = "at most 256",
    ['mk.unstable.health.publish("state", {})'] = "reserved",
    ['mk.unstable.health.publish("large", { ("x"):rep(300000) })'] = "exceeds",
    ['for i = 1, 9 do mk.unstable.health.publish("a" .. i, { i }) end'] = "at most 8",
  } do
    t.match(node:eval(("return select(2, pcall(function() %s end))"):format(call)), pattern)
  end
  node.cluster:run_for(300)
  t.eq(t.ok(node:status()).apps[1].a8, { 8 })
end)

t.it("a command without declared arguments says how to declare them", function()
  local _ <close>, node = start()
  node:eval 'mk.command("a", print, { help = "" }) mk.command("b", print, { help = "", arguments = "KEY" })'
  t.match(
    select(2, pcall(node.call, node, "eval", "a", "x")),
    "takes no arguments; .* arguments = "
  )
  t.match(select(2, pcall(node.call, node, "eval", "b")), "b takes KEY$")
end)

t.it("the runtime's fields of the status cannot be replaced", function()
  local c <close>, node = start()
  t.ok(c:deploy("app", APP, { trial_ms = 0 }))
  for field in pairs(t.ok(node:status()).apps[1]) do
    t.eq(node:eval("return (pcall(mk.unstable.health.publish, ..., {}))", field), false, field)
  end
end)

t.it("a command that spins, hangs or returns a function does not fail the app [slow]", function()
  local _ <close>, node = start()
  node.cluster:allow_errors "cannot encode a function"
  for body, pattern in pairs {
    ["while true do end"] = "CPU time limit",
    ["mk.task.event():wait()"] = "^timeout",
    ["return print"] = "function",
    ['pcall(mk.task.sleep, 1e9) error "wrapped"'] = "^timeout",
    ["error { code = 7 }"] = '"code":7',
  } do
    node:eval(('mk.command("a", function() %s end, { help = "" })'):format(body))
    t.match(tostring(select(2, node:call("eval", "a"))), pattern)
  end
  node.cluster:run_for(300)
  t.eq(t.ok(node:status()).apps[1].errors, 0)
end, { seeds = 1 })

t.it("a call whose target crashes has an unknown outcome, so that no client repeats it", function()
  local c <close> = t.cluster {}
  c:start()
  c:wait_leader()
  c:node(2):eval 'mk.command("a", function() mk.task.sleep(1e9) end, { help = "" })'
  local function call()
    local params = { "n2", "eval", "a", mk.null, 60000 }
    return select(2, core.request("node_call", c.number, 1, "app_call", params))
  end
  local pending = mk.task.spawn(call)
  c:run_for(500)
  c:crash(2)
  t.eq({ pending:join().code, call().code }, { "outcome_unknown", "unreachable" })
end)

t.it("a restart ends a deadlock", function()
  local c <close>, node = start()
  t.ok(c:deploy("app", APP, { trial_ms = 0 }))
  t.ok(c:propose("kv", "set", { key = "go", value = true }))
  c:run_for(1000)
  t.eq(node:call("app", "tickets"), 4)
  t.eq(restart(c), { node = "n1" })
  c:run_for(1000)
  t.eq(node:call("app", "tickets"), 0)
end)

t.it("a restart fails if the main chunk fails after the switch", function()
  local c <close> = start()
  c:allow_errors "no database"
  t.ok(c:deploy("app", APP, { trial_ms = 0 }))
  t.ok(c:propose("kv", "set", { key = "slow", value = true }))
  t.match(t.ok(restart(c)).error, "no database")
end)

t.it("a restart does not disturb a trial", function()
  local c <close> = start()
  t.ok(c:deploy("app", APP, { trial_ms = 0 }))
  local deployment = mk.task.spawn(function()
    return c:deploy("app", APP, { trial_ms = 10000, config = { revision = 2 } })
  end)
  c:run_for(3000)
  t.match(t.ok(restart(c)).error, "being deployed")
  t.ok(deployment:join())
end)
