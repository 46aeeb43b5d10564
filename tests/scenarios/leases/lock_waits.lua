-- A lock request that has to wait, for the cluster or for another holder.
local app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

-- request(name, opts) stores its outcome in outcomes[name].
local PRELUDE = [[
  outcomes = {}
  function request(name, opts)
    mk.task.spawn(function()
      local start_ms = mk.time.now_ms()
      local is_held, err = mk.lock.with(name, opts, function() return true end)
      outcomes[name] = { result = is_held or err.code, ms = mk.time.now_ms() - start_ms }
    end)
    return true
  end
  return true]]

-- Returns a cluster and one of its followers.
local function start()
  local c = t.cluster {}
  c:start()
  local node = c:node(c:wait_leader().id % 3 + 1)
  t.ok(node:eval(PRELUDE))
  return c, node
end

t.it("a request waits through an outage for as long as its caller said", function()
  local c <close>, node = start()
  c:isolate(node.id)
  t.ok(node:eval [[return request("unlimited") and request("long", { timeout_ms = 60000 })
    and request("short", { timeout_ms = 7000 })]])
  c:run_for(25000) -- A lease that is granted after this time has already expired.
  c:heal()
  c:run_for(5000)
  local outcomes = node:eval "return outcomes"
  t.eq({ outcomes.unlimited.result, outcomes.long.result }, { true, true })
  t.ok(outcomes.short.result ~= true)
  t.ge(outcomes.short.ms, 7000)
  t.le(outcomes.short.ms, 7200)
end)

t.it("a waiter whose lease expires queues again, within its time limit", function()
  local c <close>, node = start()
  t.ok(c:leader():eval [[
    return mk.task.spawn(function()
      local _ <close> = assert(mk.lock.acquire "unlimited")
      local _ <close> = assert(mk.lock.acquire "limited")
      mk.task.sleep(16000)
    end) and true]])
  c:run_for(500)
  t.ok(node:eval [[return request("unlimited", { ttl_ms = 2000 })
    and request("limited", { ttl_ms = 2000, timeout_ms = 4000 })]])
  c:run_for(500)
  c:isolate(node.id)
  c:run_for(10000)
  c:heal()
  c:run_for(4000)
  t.eq(node:eval "return outcomes.unlimited", nil)
  c:run_for(2000)
  local outcomes = node:eval "return outcomes"
  t.eq(outcomes.unlimited.result, true)
  t.le(outcomes.limited.ms, 4200)
  t.eq(t.ok(c:query("kv", "list", { prefix = "lock/" })).items, {})
end)

t.it("a waiter that was paused beyond its lease queues again", function()
  local c <close>, node = start()
  t.ok(
    c:leader()
      :eval "return mk.task.spawn(mk.lock.with, 'l', function() mk.task.sleep(2000) end) and 1"
  )
  c:run_for(500)
  t.ok(node:eval "return request('l', { ttl_ms = 2000 })")
  c:run_for(500)
  c:inject({ fault = "pause", target = node.id, for_ms = 5000 }):wait()
  c:run_for(2000)
  t.eq(node:eval "return outcomes.l.result", true)
end)

t.it("a request fails for an error that is no outage", function()
  local c <close>, node = start()
  t.ok(node:eval "return request('l', { ttl_ms = 1 })")
  c:run_for(500)
  t.eq(node:eval "return outcomes.l.result", "rejected")
end)

t.it("a request in an election hook fails once the node has stopped leading", function()
  local c <close> = app.start(
    [[
    mk.on("leader_elected", function()
      mk.task.sleep(1000)
      local _, err = mk.lock.with("l", function() end)
      note(mk.info().id .. (err and " failed" or " succeeded"))
    end, { timeout_ms = 60000 })]],
    nil,
    3
  )
  local id = c:wait_leader().id
  c:isolate(id)
  c:run_for(8000)
  t.match(table.concat(app.list_notes(c), ","), "n" .. id .. " failed")
end)

for _, event in ipairs { "step_down", "quorum_lost", "leader_lost" } do
  t.it("a request does not keep a hook for " .. event .. " from demoting the host", function()
    local source = [[mk.on(%q, function(ev)
      if not ev.replayed then
        note(mk.info().id .. (mk.lock.with("l", os.time) and " succeeded" or " failed"))
      end
    end)]]
    local c <close> = app.start(source:format(event), nil, 3)
    local id = c:wait_leader().id
    c:isolate(id)
    c:run_for(12000)
    t.match(table.concat(app.list_notes(c), ","), "n" .. id .. " failed")
  end)
end

t.it("a request fails at a shutdown", function()
  local c <close> = app.start(
    [[
    mk.on("shutdown", function()
      note(select(2, mk.lock.with("l", function() end)) ~= nil)
    end, { timeout_ms = 60000 })]],
    nil,
    3
  )
  local id = c:wait_leader().id % 3 + 1
  c:isolate(id)
  local start_ms = c:now_ms()
  c:stop(id)
  t.eq(app.list_notes(c), { true })
  t.le(c:now_ms() - start_ms, 8000)
end)

-- Returns the causes and remedies of the first node's warnings.
local function list_warnings(c)
  local warnings = {}
  for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
    t.eq(problem.severity, "warning")
    table.insert(warnings, problem.cause .. ". " .. problem.remedy)
  end
  return warnings
end

t.it("status warns of a task that has waited a minute for a lock while it holds another", function()
  local c <close> = app.start [[
    local with = mk.task.spawn(mk.lock.with, "a", function()
      mk.task.sleep(100)
      assert(mk.lock.with("b", function() return true end))
    end)
    mk.task.spawn(function()
      local _ <close> = assert(mk.lock.acquire "b")
      mk.task.sleep(100)
      local _ <close> = assert(mk.lock.acquire("a", { timeout_ms = 3600000 }))
    end)
    mk.task.spawn(function() mk.task.sleep(200) mk.lock.with("a", function() end) end)
    mk.timer.after(70000, function() with:cancel() end)]]
  c:run_for(58000)
  t.eq(list_warnings(c), {})
  c:run_for(5000)
  local warnings = list_warnings(c)
  table.sort(warnings)
  t.eq(#warnings, 2)
  t.match(warnings[1], "app:3 .* lock b while .* lock a%. .* same order")
  t.match(warnings[2], "app:8 .* lock a while .* lock b%. .* same order")
  c:run_for(10000)
  t.eq(list_warnings(c), {})
end, { timeout_ms = 120000 })

t.it("that warning lasts until the last request from its line has ended", function()
  local c <close> = app.start [[
    mk.task.spawn(mk.lock.with, "busy", function() mk.task.sleep(200000) end)
    for i = 1, 2 do
      mk.task.spawn(mk.lock.with, "own" .. i, function()
        mk.lock.with("busy", { timeout_ms = 60000 + i * 5000 }, function() end)
      end)
    end]]
  c:run_for(67000)
  t.eq(#list_warnings(c), 1)
  c:run_for(5000)
  t.eq(list_warnings(c), {})
end, { timeout_ms = 120000 })
