-- Singletons, cleanup commands and the early release of script leases.
local t = require "moonkeeper.test"

t.requires "sim"

local SEEDS = { seeds = 5, timeout_ms = 200000 }

local function wait_for_run(c, number, timeout_ms)
  return c:run_until(function()
    return c:programs("work")[number]
  end, timeout_ms, "run " .. number)
end

local function new_cluster(options)
  local c = t.cluster(options)
  c:program("work", { stop_ms = 20 })
  c:program("undo", { run_ms = 30 })
  c:start()
  c:wait_leader()
  return c
end

-- Returns a cluster that runs scripts/service.lua, and the ID of the first holder.
local function start_service(config, n)
  local c =
    new_cluster { n = n, scripts = { "tests/scenarios/scripts/service.lua" }, config = config }
  local holder = wait_for_run(c, 1, 10000).node
  c:run_for(500)
  return c, holder
end

local function make_leader(c, id)
  t.ok(c:transfer(id))
  c:run_for(100)
end

-- Waits for a run and checks that the previous run had stopped and been cleaned up before the new
-- one started.
local function expect_takeover(c, number, timeout_ms)
  local new, old, undo = wait_for_run(c, number, timeout_ms), c:programs("work")[number - 1], nil
  for _, run in ipairs(c:programs "undo") do
    undo = run.arguments == old.arguments and run or undo
  end
  t.le(
    t.ok(old.ended_ms),
    t.ok(undo, "the cleanup ran").started_ms,
    "the cleanup starts after the work ends"
  )
  t.le(t.ok(undo.ended_ms), new.started_ms, "the next holder starts after the cleanup")
  t.gt(tonumber(new.arguments), tonumber(old.arguments), "tokens increase")
  return new.node
end

local function has_problem(c, id, text)
  for _, problem in ipairs(c:node(id):status().problems) do
    if problem.cause:find(text, 1, true) then
      return true
    end
  end
  return false
end

local function set(c, key, value)
  t.ok(c:propose("kv", "set", { key = key, value = value }))
end

t.describe("singleton", function()
  for _, fault in ipairs { "crash", "stop" } do
    for offset, role in ipairs { "leader", "follower" } do
      t.it(
        ("fails over immediately after a %s of the %s that holds it"):format(fault, role),
        function()
          local c <close>, holder = start_service()
          make_leader(c, (holder + offset - 2) % 3 + 1)
          local since_ms = c:now_ms()
          c[fault](c, holder)
          expect_takeover(c, 2, 200)
          t.le(c:now_ms() - since_ms, 200)
        end,
        SEEDS
      )
    end
  end

  for _, fault in ipairs { "pause", "isolate" } do
    t.it("is cleaned up before its lease expires: " .. fault, function()
      local c <close>, holder = start_service()
      for id = 1, 3 do
        c:skew(id, 0, id == holder and -100000 or 100000)
      end
      make_leader(c, holder % 3 + 1)
      c[fault](c, holder)
      expect_takeover(c, 2, 24000)
      local since_ms = c:now_ms()
      c:resume(holder)
      c:heal()
      c:run_for(1000)
      for _, ev in ipairs(c:events { name = "web.tick" }) do
        t.ok(ev.node ~= holder or ev.time_ms < since_ms, "the former holder's code does not resume")
      end
      t.eq(
        c:programs("work")[1].code,
        fault == "isolate" and 0 or nil,
        "a running node stops gracefully"
      )
    end, SEEDS)
  end

  t.it("keeps running during elections, pauses and disk faults on its node [slow]", function()
    local c <close>, holder = start_service()
    for _, leader in ipairs { holder, holder % 3 + 1 } do
      for _, disk in ipairs { "stall", "full" } do
        make_leader(c, leader)
        c:disk(holder, disk, disk == "stall" and { ms = 15000 } or nil)
        c:run_for(15000)
        c:disk(holder, "ok")
        c:run_for(3000)
      end
      make_leader(c, leader)
      c:pause(leader)
      c:run_for(3000)
      c:resume(leader)
      c:run_for(1000)
    end
    t.eq(#c:programs(), 1)
  end, SEEDS)

  t.it("does not expire early when a former leader whose cluster time is ahead rejoins", function()
    local c <close> = new_cluster()
    local deposed = c:leader().id
    c:isolate(deposed)
    local leader = c:wait_leader(10000, { among = { deposed % 3 + 1, (deposed + 1) % 3 + 1 } }).id
    local holder = 6 - deposed - leader
    -- A singleton would refuse this TTL.
    local source = [[ mk.task.spawn(mk.lock.with, "a", { ttl_ms = 1000 }, function(lock)
      mk.exec.defer { "undo", lock.token }
      mk.exec.run { "work", lock.token }
    end) and true ]]
    t.ok(c:node(holder):eval(source))
    wait_for_run(c, 1, 1000)
    t.ok(c:node(leader):eval(source))
    c:pause(holder)
    c:heal()
    expect_takeover(c, 2, 5000)
  end, SEEDS)

  t.it("restarts immediately in a single-node cluster", function()
    local c <close> = start_service(nil, 1)
    c:crash(1, { auto_restart = true })
    expect_takeover(c, 2, 2000)
  end, SEEDS)

  t.it("waits for the TTL to expire if its node restarts without an exit proof [slow]", function()
    local c <close>, holder = start_service()
    c:crash(holder, { host = true })
    c:restart(holder)
    c:run_for(20000)
    t.eq(#c:programs(), 1)
    wait_for_run(c, 2, 5000)
  end, SEEDS)

  t.it(
    "is placed according to health and preference, and is reported if no node runs it [slow]",
    function()
      local c <close>, holder =
        start_service { checks = true, options = { prefer = { "n3", "n1" } } }
      t.eq(holder, 3)
      set(c, "sick/n3", "fail")
      c:run_for(900)
      t.eq(#c:programs(), 1, "one failed check is tolerated")
      t.eq(expect_takeover(c, 2, 1500), 1)
      set(c, "sick/n1", "hang")
      t.eq(expect_takeover(c, 3, 3500), 2)
      set(c, "sick/n2", "raise")
      c:run_for(9000)
      t.ok(
        has_problem(
          c,
          1,
          "web is not running on any node; on this node, the health check timed out"
        )
      )
      set(c, "sick/n2", "no")
      t.eq(expect_takeover(c, 4, 2500), 2)
      set(c, "sick/n3", "no")
      t.eq(expect_takeover(c, 5, 2500), 3)
      c:run_for(1000)
      t.eq(
        { has_problem(c, 1, "any node"), has_problem(c, 1, "cannot hold singleton web") },
        { false, true }
      )
      local token = tonumber(c:programs("work")[5].arguments)
      t.eq(c:node(1):status().apps[1].singletons, {
        { name = "web", state = "unhealthy", holder = "n3", token = token, has_preference = true },
      })
    end,
    SEEDS
  )

  t.it("is not reported as unassigned by a former holder with a hung disk [slow]", function()
    local c <close>, holder = start_service()
    make_leader(c, holder % 3 + 1)
    c:disk(holder, "stall", { ms = 90000 })
    -- The holder stops accepting entries.
    for _ = 1, 40 do
      set(c, "filler", ("x"):rep(500000))
    end
    c:isolate(holder)
    local successor = expect_takeover(c, 2, 27000)
    c:heal()
    c:run_for(5000)
    t.eq(
      t.ok(c:node(holder):status()).apps[1].singletons[1].holder,
      "n" .. holder,
      "its view is outdated"
    )
    t.eq(has_problem(c, holder, "singleton web"), false)
    c:isolate(successor)
    c:run_for(25000)
    t.ok(has_problem(c, successor, "singleton web may not be running; this node has no leader"))
  end, { timeout_ms = 200000 })

  t.it(
    "stops preempting a working holder on a preferred node where it keeps failing [slow]",
    function()
      local c <close> = start_service { checks = true, options = { prefer = { "n1" } } }
      c:allow_errors "service error"
      set(c, "broken/n1", true)
      t.ok(c:reload(1, { force = true }))
      c:run_for(150000)
      local failures = 0
      for number = 2, #c:programs "work" do
        failures = failures + (expect_takeover(c, number, 1) == 1 and 1 or 0)
      end
      t.eq(failures, 1)
      t.eq(c:node(1):status().apps[1].singletons[1].state, "failing")
      set(c, "broken/n1", false)
      local number = #c:programs "work"
      for id = 2, 3 do
        set(c, "sick/n" .. id, "fail")
      end
      c:run_for(4000)
      t.eq(
        expect_takeover(c, math.max(#c:programs "work", number + 1), 1),
        1,
        "it still fills a vacancy"
      )
    end,
    SEEDS
  )

  t.it("stop() waits for the grace period and runs cleanup commands in reverse order", function()
    local c <close> = new_cluster()
    c:program("work", { ignores_stop = true })
    t.ok(c:node(1):eval [[
      local singleton = mk.singleton("a", function()
        mk.exec.defer { "undo", "first" }
        mk.exec.defer { "undo", "second" }
        mk.lock.with("inner", function()
          mk.exec.defer { "undo", "inner" }
          mk.exec.run { "work" }
        end)
      end, { grace_ms = 700 })
      mk.task.sleep(1000)
      local held = singleton:held()
      singleton:stop()
      return not held:is_valid() and not mk.kv.get(held.key) and mk.singleton("a", function() end) and true
    ]])
    local runs = c:programs()
    t.ge(runs[1].ended_ms - runs[1].started_ms, 1400)
    t.le(runs[1].ended_ms - runs[1].started_ms, 1750)
    for i, name in ipairs { "inner", "second", "first" } do
      t.eq(runs[i + 1].arguments, name)
      t.le(runs[i].ended_ms, runs[i + 1].started_ms)
    end
  end, SEEDS)

  t.it("rejects timeouts that do not fit within the TTL", function()
    local c <close> = new_cluster { n = 1 }
    local function failure(source)
      return tostring(select(2, c:node(1):eval(source)))
    end
    t.match(
      failure "mk.singleton('a', print, { ttl_ms = 4000, renew_ms = 2000 })",
      "at least 4900$"
    )
    t.match(failure "mk.singleton('a', print, { rise = 0 })", "rise must be")
    t.match(failure "mk.exec.defer { 'undo' }", "no lease is held")
    t.match(
      failure "mk.lock.with('a', function() mk.exec.defer({ 'undo' }, { timeout_ms = 16000 }) end)",
      "do not fit"
    )
  end)
end)

t.describe("early release", function()
  local function hold_lock(c, id)
    t.ok(c:node(id):eval [[
      return mk.task.spawn(mk.lock.with, "a", function()
        mk.task.defer(function() mk.exec.run { "undo" } end)
        mk.task.sleep(100000)
      end) and true
    ]])
    c:run_for(100)
  end

  local function is_lock_free(c, id)
    return c:node(id):eval "mk.lock.acquire('a', { timeout_ms = 200 }) ~= nil"
  end

  t.it("a shutdown runs the deferred functions of a lock holder", function()
    local c <close> = new_cluster()
    hold_lock(c, 1)
    c:stop(1)
    t.eq(c:programs("undo")[1].code, 0)
    t.ok(is_lock_free(c, 2))
  end, SEEDS)

  t.it(
    "after a crash, a lease is released once the cleanup of its nested lease has finished",
    function()
      local c <close> = new_cluster()
      t.ok(c:node(1):eval [[
      return mk.task.spawn(mk.lock.with, "a", function()
        for _ = 1, 3 do mk.lock.with("b", function() mk.exec.defer { "undo" } end) end
        mk.exec.run { "work" }
      end) and true
    ]])
      wait_for_run(c, 1, 1000)
      c:crash(1)
      t.ok(is_lock_free(c, 2))
    end,
    SEEDS
  )

  t.it(
    "a failed cleanup after a crash delays the release of only the affected lease [slow]",
    function()
      local c <close>, holder = start_service()
      make_leader(c, holder)
      hold_lock(c, holder)
      local client_lease = t.ok(c:propose("kv", "lease_grant", { ttl_ms = 60000 }))
      c:program("undo", { node = holder })
      c:crash(holder, { auto_restart = true })
      t.ok(is_lock_free(c, holder % 3 + 1))
      c:run_for(20000)
      t.eq(#c:programs "work", 1)
      t.gt(#c:programs "undo", 3, "the command is retried")
      expect_takeover(c, 2, 3000)
      t.ok(has_problem(c, holder, "failed or was interrupted"))
      t.ok(c:query("kv", "lease", { id = client_lease.id }).id, "a client's lease is not released")
    end,
    SEEDS
  )

  for _, recovers in ipairs { true, false } do
    t.it(
      "failed cleanup blocks the lease until " .. (recovers and "a retry succeeds" or "it expires"),
      function()
        local c <close>, holder = start_service { checks = true }
        c:program("undo", { run_ms = 5, code = 3 })
        set(c, "sick/n" .. holder, "fail")
        c:run_for(4000)
        t.ok(has_problem(c, holder, "failed: exit status 3"))
        if recovers then
          c:program("undo", { run_ms = 5 })
        end
        expect_takeover(c, 2, recovers and 1000 or 21000)
        t.ok(recovers or c:now_ms() - c:programs("undo")[1].started_ms > 8900, "the lease expired")
        c:run_for(500)
        t.eq(has_problem(c, holder, "cleanup command"), not recovers)
      end,
      SEEDS
    )
  end
end)

t.it("a holder that resigns hands over without an error, and competes again later", function()
  local c <close> = t.cluster { n = 2 }
  c:start()
  c:wait_leader()
  for id = 1, 2 do
    t.ok(c:node(id):eval [[
      mk.singleton("s", function(_, self) current = self mk.emit "test.acquired" end, { prefer = { "n1" } })
      return true
    ]])
  end
  local function holders()
    local ids = {}
    for i, event in ipairs(c:events { name = "test.acquired" }) do
      ids[i] = event.node
    end
    return ids
  end
  c:run_for(3000)
  c:node(1):eval "current:resign(5000)"
  c:run_for(4000)
  t.eq(holders(), { 1, 2 })
  c:run_for(3000)
  t.eq(holders(), { 1, 2, 1 })
end, { modes = { "sim" }, seeds = 3 })

for _, callback in ipairs { "check", "prepare" } do
  t.it(
    ("an error in %s on a standby is a warning until it ends [slow]"):format(callback),
    function()
      local c <close> = new_cluster {}
      for id = 1, 3 do
        t.ok(c:node(id):eval(([[
        is_broken = mk.info().id ~= "n1"
        local opts = { nodes = { "n1", "n2" }, check = function() return true end }
        function opts.%s() return assert(not is_broken, "no database") end
        return mk.singleton("db", function() end, opts) and true
      ]]):format(callback)))
      end
      c:run_for(2500)
      t.eq(c:node(2):status().problems, {})
      c:run_for(12000)
      local problems = c:node(2):status().problems
      t.eq({ #problems, problems[1].severity }, { 1, "warning" })
      t.match(problems[1].cause, "cannot hold singleton db: .*no database")
      t.eq(c:node(3):status().problems, {}, "an excluded node")
      c:node(2):eval "is_broken = false"
      c:run_until(function()
        return not has_problem(c, 2, "db")
      end, 12000)
    end
  )
end

t.it("the warning about a standby follows its reason, without polling [slow]", function()
  local c <close> = new_cluster {}
  for id = 1, 2 do
    t.ok(c:node(id):eval [[
      reason = "no database"
      local function check() return mk.info().id == "n1", reason end
      db = mk.singleton("db", function() end, { check = check })
      return true]])
  end
  c:run_for(15000)
  t.eq(c:node(2):eval "db.unsettled.is_set", false)
  c:node(2):eval "reason = 'no disk'"
  c:run_until(function()
    return has_problem(c, 2, "no disk")
  end, 2000)
end)

t.it("an app whose singleton another app holds is told which app that is", function()
  local SCRIPT = "tests/scenarios/scripts/service.lua"
  local c <close> = start_service({}, 1)
  t.ok(c:deploy("second", SCRIPT, { trial_ms = 0 }))
  local problem = c:run_until(function()
    return c:node(1):status().problems[1]
  end, 30000, "a problem")
  t.match(problem.cause, '^app "second": singleton web .* the app service also uses that name$')
  t.match(problem.remedy, "rename one of the two")
end)
