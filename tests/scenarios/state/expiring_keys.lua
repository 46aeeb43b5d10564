-- Keys with the option ttl_ms, in a cluster. tests/unit/machine/test_kv_ttl.c has their rules.
local source_app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local LONG = { timeout_ms = 1000000 }

local function start(source)
  return source_app.start(source or "", nil, 3)
end

local function count(c, prefix)
  return t.ok(c:wait_leader():eval(("return assert(mk.kv.count %q)"):format(prefix)))
end

-- Writes keys that expire together, give or take the time that this takes.
local function fill(c, total, ttl_ms)
  for first = 1, total, 125 do
    local ops = {}
    for i = first, first + 124 do
      table.insert(ops, { op = "set", key = "ban/" .. i, value = true, ttl_ms = ttl_ms })
    end
    t.ok(c:propose("kv", "txn", { ops = ops }))
  end
end

t.it("a watch and a subscription see an ordinary deletion", function()
  local c <close> = source_app.start [[
    local function describe(change) return ("%s %s"):format(change.type, change.ttl_ms) end
    mk.kv.subscribe("s", "ban/", function(changes)
      for _, change in ipairs(changes) do note("subscription " .. describe(change)) end
    end)
    mk.task.spawn(function()
      for change in mk.kv.watch "ban/" do note("watch " .. describe(change)) end
    end)]]
  local record = t.ok(c:node(1):eval [[
    local key = assert(mk.kv.create("ban/", true, { ttl_ms = 2000 })).key
    return select(3, mk.kv.get(key))]])
  t.eq(record.ttl_ms, 2000)
  t.ok(record.remaining_ms > 1900 and record.remaining_ms <= 2000)
  c:run_for(1900)
  t.eq(#source_app.list_notes(c), 2)
  c:run_for(200)
  local notes = source_app.list_notes(c)
  table.sort(notes)
  t.eq(
    notes,
    { "subscription delete nil", "subscription set 2000", "watch delete nil", "watch set 2000" }
  )
end)

t.it("keys outlive the node that has written them, and a power cut [slow]", function()
  local c <close> = start()
  local writer = c:wait_leader()
  t.ok(writer:eval [[return assert(mk.kv.set("ban/1", true, { ttl_ms = 60000 }))]])
  c:stop(writer.id)
  c:start(writer.id)
  c:run_for(20000)
  for id = 1, 3 do
    c:crash(id, { host = true })
  end
  c:run_for(100000)
  for id = 1, 3 do
    c:restart(id)
  end
  c:run_for(38000)
  t.eq(count(c, "ban/"), 1)
  c:run_for(25000) -- The cluster has lost the idle time before the cut.
  t.eq(count(c, "ban/"), 0)
end, LONG)

t.it("a backlog of keys expires quickly, and does not delay a lease [slow]", function()
  local c <close> = start()
  fill(c, 20000, 10000)
  local lease = t.ok(c:propose("kv", "lease_grant", { ttl_ms = 10000 })).id
  t.ok(c:propose("kv", "set", { key = "held", value = true, lease = lease }))
  c:run_for(10100)
  t.eq(count(c, "held"), 0)
  c:run_for(500)
  t.eq(count(c, "ban/"), 0)
end, LONG)

t.it("a stream of keys causes at most one wake-up per 10 ms [slow]", function()
  local c <close> = start [[
    local function on_wake(ev) note(ev.cluster_time_ms) end
    if mk.info().id == "n1" then mk.on("commit", on_wake, { machine = "kv", cmd = "wake" }) end]]
  c:wait_leader():eval [[
    for i = 1, 1000 do
      mk.task.spawn(mk.kv.set, "ban/" .. i, true, { ttl_ms = 100 })
      mk.task.sleep(1)
    end]]
  c:run_for(1000)
  t.eq(count(c, "ban/"), 0)
  local times_ms = source_app.list_notes(c)
  t.ok(#times_ms <= (times_ms[#times_ms] - times_ms[1]) / 10 + 1)
end)

t.it("the check of linearizability allows for an expiration [slow]", function()
  local c <close> = t.cluster {}
  c:start()
  t.ok(c:propose("kv", "set", { key = "ban/1", value = true, ttl_ms = 100 }))
  c:run_for(1000)
  t.eq(t.ok(c:query("kv", "get", { key = "ban/1" })).value, nil)
  c:check { "linearizable" }
end)

t.it("keys expire although they have exhausted the quota [slow]", function()
  local c <close> = start [[mk.kv.subscribe("s", "ban/", function() end)]]
  fill(c, 2000, 5000)
  t.ok(c:propose("mk.quota", "set", { bytes = 1 << 20 }))
  local value = ("v"):rep(100000)
  local is_written, err
  repeat
    local args = { prefix = "ban/", value = value, ttl_ms = 5000 }
    is_written, err = c:propose("kv", "create", args)
  until not is_written
  t.eq(err.code, "quota_exceeded")
  c:run_for(6000)
  t.eq(count(c, "ban/"), 0)
end)
