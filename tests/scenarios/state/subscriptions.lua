-- Tests how changes are delivered by mk.kv.subscribe and forwarded by the bundled notify script.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

local SIM = { modes = { "sim" }, seeds = 5, timeout_ms = 300000 }
local URL = "http://sink.example/"

local function set(c, key, value)
  return c:propose("kv", "set", { key = key, value = value or 1 })
end

local function set_all(c, ...)
  local ops = {}
  for i, key in ipairs { ... } do
    ops[i] = { op = "set", key = key, value = i }
  end
  t.ok(c:propose("kv", "txn", { ops = ops }))
end

local function status(c)
  return c:wait_leader(10000):status().subscriptions[1]
end

local function problem_codes(c)
  local codes = {}
  for _, problem in ipairs(c:wait_leader():status().problems) do
    codes[problem.code] = true
  end
  return codes
end

-- Starts a cluster whose sink is unavailable.
local function start(script, config)
  local c = t.cluster { scripts = { { script = script, config = config } } }
  c:http_server(URL, { status = 503 })
  c:start()
  c:wait_leader()
  c:run_for(500)
  return c
end

local function start_subscriber(options)
  return start("tests/scenarios/scripts/subscriber.lua", { options = options })
end

-- Makes the sink available, waits until the backlog is empty, and returns the accepted request
-- bodies.
local function drain(c, statuses)
  c:http_server(URL, { status = statuses or 200 })
  repeat
    c:run_for(500)
  until status(c).lag == 0
  local bodies = {}
  for _, request in ipairs(c:http_requests(URL)) do
    if request.status == 200 then
      bodies[#bodies + 1] = mk.json.decode(request.body)
    end
  end
  return bodies
end

-- Formats batches as a string such as "+o/a -o/b | gap 3".
local function summarize(batches)
  local texts = {}
  for i, batch in ipairs(batches) do
    local words = {}
    for j, change in ipairs(batch) do
      words[j] = ({ set = "+", delete = "-", gap = "gap " })[change.type]
        .. (change.key or change.count)
    end
    texts[i] = table.concat(words, " ")
  end
  return table.concat(texts, " | ")
end

t.describe("a subscription", function()
  t.it("delivers every kind of change in order without splitting transactions", function()
    local c <close> = start_subscriber { batch = 2 }
    t.ok(set(c, "o/a"))
    set_all(c, "o/d", "other", "o/c", "o/b")
    t.err("conflict", c:propose("kv", "set", { key = "o/a", value = 2, if_version = 0 }))
    t.ok(c:propose("kv", "delete_range", { from = "o/c", to = "o/e" }))
    local lease = t.ok(c:propose("kv", "lease_grant", { ttl_ms = 500 })).id
    t.ok(c:propose("kv", "set", { key = "o/e", value = 1, lease = lease }))
    c:run_for(1000)
    t.eq(summarize(drain(c)), "+o/a | +o/d +o/c +o/b | -o/c -o/d | +o/e -o/e")
    t.eq(status(c).bytes, 0)
  end, SIM)

  t.it("keeps its backlog and IDs across snapshots and restarts [slow]", function()
    local c <close> = start_subscriber { batch = 1 }
    t.ok(set(c, "o/a"))
    c:run_for(500)
    for id = 1, 3 do
      t.ok(c:node(id):eval "return mk.raft.snapshot()")
    end
    t.ok(set(c, "o/b"))
    for id = 1, 3 do
      c:crash(id)
    end
    for id = 1, 3 do
      c:restart(id)
    end
    c:wait_leader(10000)
    local batches = drain(c)
    t.eq(summarize(batches), "+o/a | +o/b")
    t.eq(batches[1], mk.json.decode(c:http_requests(URL)[1].body))
  end, SIM)

  t.it("backs off and reports its lag while the handler fails [slow]", function()
    local c <close> = start_subscriber()
    t.ok(set(c, "o/a"))
    c:run_for(65000)
    t.eq(#c:http_requests(URL), 10)
    t.eq(problem_codes(c), { app_report = true, subscription_lag = true })
    drain(c)
    c:run_for(2000)
    t.eq(problem_codes(c), {})
  end, SIM)

  t.it("accepts the handler's own writes even when the backlog is full", function()
    local c <close> = start_subscriber { max_bytes = 200 }
    t.ok(set(c, "o/a", "echo"))
    t.err("quota_exceeded", set(c, "o/b"))
    t.match(summarize(drain(c)), "^%+o/a | %+o/echo/%x+$")
    t.ok(set(c, "o/b"))
  end, SIM)

  t.it("reports dropped changes as a gap at the position where they were dropped", function()
    local c <close> = start_subscriber { max_bytes = 200, on_full = "drop", batch = 1 }
    for _, key in ipairs { "o/a", "o/b", "o/c" } do
      t.ok(set(c, key))
    end
    t.ok(c:propose("kv", "delete", { key = "o/b" }))
    t.ok(problem_codes(c).subscription_full)
    t.eq(summarize(drain(c)), "+o/a | gap 2 | -o/b")
  end, SIM)

  t.it("is not blocked by a value that the script cannot decode [slow]", function()
    local c <close> = start_subscriber()
    c:http_server(URL, { status = 200 })
    t.ok(c:wait_leader():eval [[
      local value, empty = {}, {}
      for i = 1, 400000 do value[i] = empty end
      return mk.kv.set("o/big", value)
    ]])
    t.eq(drain(c)[1][1].err, "too_large")
  end, { modes = { "sim" } })

  t.it("is not recreated automatically after it is deleted", function()
    local c <close> = start_subscriber { retry_max_ms = 500 }
    t.ok(set(c, "o/a"))
    t.ok(c:propose("kv", "unsubscribe", { name = "orders" }))
    c:run_for(3000)
    t.eq(status(c), nil)
    t.ok(problem_codes(c).app_report)
    t.ok(c:propose("kv", "subscribe", { name = "orders", prefix = "o/" }))
    t.ok(set(c, "o/b"))
    t.eq(summarize(drain(c)), "+o/b")
  end, SIM)

  t.it("includes a write made immediately after mk.kv.subscribe returns", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    t.eq(
      t.ok(c:wait_leader():eval [[
      local keys = mk.task.channel()
      mk.kv.subscribe("s", "", function(changes) keys:send(changes[1].key) end)
      assert(mk.kv.set("a", 1))
      return keys:recv(1000)
    ]]),
      "a"
    )
  end, SIM)
end)

t.describe("the prefix of a deployed subscription [slow]", function()
  local SCRIPT = "tests/scenarios/scripts/prefix_subscriber.lua"

  local function deploy(c, place, prefix)
    return c:deploy("app", SCRIPT, { config = { place = place, prefix = prefix }, trial_ms = 2000 })
  end

  local function start_deployed(place)
    local c = t.cluster {}
    c:allow_errors()
    c:start()
    t.ok(deploy(c, place, "o/"))
    return c
  end

  for _, place in ipairs { "main chunk", "settings", "timer" } do
    t.it("is not changed by the " .. place .. " of a new version", function()
      local c <close> = start_deployed(place)
      local count, is_done = 0, false
      local writer = mk.task.spawn(function()
        while not is_done do
          count = count + 1
          t.ok(set(c, "o/" .. count))
          mk.task.sleep(20)
        end
      end)
      local _, err = deploy(c, place, "typo/")
      t.match(tostring(err), 'subscription orders from "o/" to "typo/".*new name')
      t.eq(tostring(err):match "traceback", nil)
      c:run_for(1000)
      is_done = true
      writer:join()
      c:run_for(2000)
      t.eq(t.ok(c:query("kv", "list", { prefix = "seen/", count_only = true })).count, count)
      if place == "main chunk" then
        t.eq(#c:events { name = "my.start" }, 3, "no node has restarted the app")
      end
    end, { modes = { "sim" } })
  end

  t.it("is restored by a rollback", function()
    local c <close> = start_deployed "main chunk"
    t.ok(c:propose("kv", "unsubscribe", { name = "orders" }))
    t.ok(deploy(c, "main chunk", "p/"))
    t.eq(status(c).prefix, "p/")
    t.ok(c:propose("mk.apps", "rollback", { name = "app" }))
    c:run_for(3000)
    t.eq({ status(c).prefix, problem_codes(c) }, { "o/", {} })
  end, { modes = { "sim" } })
end)

t.describe("notify", function()
  local FORWARD = { url = URL, dead_letters = 2, forward = { { name = "orders", prefix = "o/" } } }

  local function dead_letters(c)
    return t.ok(c:query("kv", "list", { prefix = "notify/dead/" })).items
  end

  t.it("forwards each log entry once despite temporary failures", function()
    local c <close> = start("bundled:notify", FORWARD)
    t.ok(set(c, "o/a"))
    set_all(c, "o/b", "o/c")
    t.ok(set(c, "o/\255", "\255"))
    local events = drain(c, { 200, 200, 429, 408, 200 })
    t.eq(#events, 3)
    t.eq(summarize { events[1].changes, events[2].changes }, "+o/a | +o/b +o/c")
    t.eq(events[3].changes[1].key_base64, mk.base64.encode "o/\255")
    t.eq(events[3].changes[1].value_msgpack, mk.base64.encode(mk.msgpack.encode "\255"))
    t.eq(#dead_letters(c), 0)
  end, SIM)

  t.it("keeps the latest rejected changes as dead letters", function()
    local c <close> = start("bundled:notify", FORWARD)
    for _, key in ipairs { "o/a", "o/b", "o/c", "o/d" } do
      t.ok(set(c, key))
    end
    t.eq(drain(c, { 400, 409, 422, 200 })[1].changes[1].key, "o/d")
    local reasons = {}
    for _, item in ipairs(dead_letters(c)) do
      reasons[mk.json.decode(item.value.changes)[1].key] = item.value.reason
    end
    t.eq(reasons, { ["o/b"] = "status 409", ["o/c"] = "status 422" })
    t.ok(problem_codes(c).app_report)
    t.ok(c:propose("kv", "delete_range", { prefix = "notify/dead/" }))
    c:run_for(2000)
    t.eq(problem_codes(c), {})
  end, SIM)

  t.it("continues after a cluster event is rejected", function()
    local c <close> = start("bundled:notify", { url = URL, events = { "leader_elected" } })
    c:http_server(URL, { status = 400 })
    t.ok(c:transfer())
    c:run_for(10000)
    t.ge(#dead_letters(c), 2)
  end, SIM)
end)
