-- Tests shop.lua with a mock for each server and program.
--
--   $ moonkeeper test shop_test.lua
--   ...3 passed, 0 failed...
local mk = require "moonkeeper" -- for mk.json and mk.task; it is not connected to a node
local t = require "moonkeeper.test"

local function start()
  local c = t.cluster { n = 3, scripts = { "shop.lua" }, config = "settings.lua" }
  c:program("show", { run_ms = 100, code = 0 }) -- Without run_ms, it runs until it is killed.
  c:http_server("http://post.example/", function(_, request)
    c:run_for(200) -- responds slowly
    return { status = 200, body = mk.json.encode { parcel = mk.json.decode(request.body).item } }
  end)
  c:start()
  return c, c:wait_leader()
end

t.it("ships an order despite faults", function()
  local c <close>, leader = start() -- <close> stops the cluster when the test ends
  t.eq(leader:http("PUT", "/orders/1", "tea").status, 201)
  c:explore { for_ms = 3000, runs = 8 } -- repeats the test with different faults
  c:run_until(function()
    return c:node(1):call("shop", "last") == "tea"
  end, 60000, "it ships")
  t.eq(t.ok(c:query("kv", "get", { key = "last" })).value, "tea")
end, { timeout_ms = 180000 }) -- The default is one simulated minute.

t.it("shows the banner on the remaining hosts", function()
  local c <close>, leader = start()
  c:crash(leader.id, { host = true })
  c:wait_leader()
  t.ok(c:propose("kv", "set", { key = "banner/door", value = "open" }))
  c:run_until(function()
    return #c:programs "show" == 2
  end, 10000, "two hosts show it")
  t.eq(c:programs("show")[1].arguments, "door open")
end, { seeds = 3 }) -- Each seed gives different timing.

t.it("reports an outage", function()
  local c <close>, leader = start()
  c:allow_errors "503" -- An uncaught error otherwise fails the test.
  c:http_server("http://post.example/", { status = 503 }) -- replaces the mock
  leader:http("PUT", "/orders/1", "tea")
  c:run_for(60000)
  t.match(mk.json.encode(leader:status().problems), "orders are waiting")
end, { timeout_ms = 120000 })
