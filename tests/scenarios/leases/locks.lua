-- Script leases and locks under crashes, partitions and leader changes.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

-- Returns the intervals in which the lock was held, sorted by token. An interval runs from
-- lock.held to lock.left or to a crash of the holder.
local function hold_intervals(c, crashes)
  local list = {}
  for _, ev in ipairs(c:events { name = "lock.held" }) do
    list[#list + 1] =
      { token = ev.payload.token, node = ev.node, from = ev.time_ms, to = math.huge }
  end
  for _, ev in ipairs(c:events { name = "lock.left" }) do
    for _, h in ipairs(list) do
      if h.token == ev.payload.token then
        h.to = math.min(h.to, ev.time_ms)
      end
    end
  end
  for _, crash in ipairs(crashes) do
    for _, h in ipairs(list) do
      if h.node == crash.node and h.from <= crash.at then
        h.to = math.min(h.to, crash.at)
      end
    end
  end
  table.sort(list, function(a, b)
    return a.token < b.token
  end)
  return list
end

local function check_exclusive(list)
  for i = 2, #list do
    t.le(list[i - 1].to, list[i].from, "one holder at a time, in token order")
  end
end

t.describe("locks", function()
  t.it("a lock is exclusive and fair [slow]", function(mode)
    local c <close> = t.cluster { mode = mode, scripts = { "tests/scenarios/scripts/locked.lua" } }
    c:start()
    c:wait_leader()
    c:run_for(10000)
    local list, turns = hold_intervals(c, {}), {}
    t.ge(#list, 20)
    for _, h in ipairs(list) do
      turns[h.node] = (turns[h.node] or 0) + 1
    end
    check_exclusive(list)
    for id = 1, 3 do
      t.ge(turns[id], #list // 3 - 1, "waiters are served in order")
    end
    t.eq(#c:events { name = "lock.missed" }, 0)
  end, { seeds = 5, modes = { "sim" } })

  t.it("a lock stays exclusive under crashes and partitions [slow]", function(mode)
    local c <close> =
      t.cluster { mode = mode, n = 5, scripts = { "tests/scenarios/scripts/locked.lua" } }
    local crashes = {}
    c:start()
    for round = 1, 8 do
      local leader = c:wait_leader(10000)
      c:run_for(1500)
      if round % 2 == 1 then
        crashes[#crashes + 1] = { node = leader.id, at = c:now_ms() }
        c:crash(leader.id)
        c:run_for(3000)
        c:restart(leader.id)
      else
        c:isolate(leader.id)
        c:run_for(5000)
        c:heal()
      end
    end
    c:wait_leader(10000)
    local before = #hold_intervals(c, crashes)
    c:run_for(10000)
    local list = hold_intervals(c, crashes)
    check_exclusive(list)
    t.ge(#list, before + 10, "locking resumes after the faults")
  end, { seeds = 10, modes = { "sim" }, timeout_ms = 200000 })

  t.it("a waiter that times out does not block later waiters", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:start()
    local leader = c:wait_leader()
    local gave_up, late, others_ms = table.unpack(t.ok(leader:eval [[
      local held = assert(mk.lock.acquire("job", { ttl_ms = 60000 }))
      local _, err = mk.task.with_timeout(500, function() mk.lock.acquire("job", { ttl_ms = 60000 }) end)
      local _, late = mk.lock.acquire("job", { timeout_ms = 500 })
      held:release()
      local since_ms = mk.time.now_ms()
      local mine = mk.lock.acquire("job", { timeout_ms = 30000 })
      return { err.code, tostring(late), mine and mk.time.now_ms() - since_ms or -1 }
    ]]))
    t.eq(gave_up, "timeout")
    t.eq(late, "timeout: timed out waiting for lock job")
    t.ge(others_ms, 0, "the next waiter acquires the lock")
    t.le(others_ms, 1000)
  end, { seeds = 5, modes = { "sim" } })

  t.it("timeout_ms = 0 takes a free lock, and does not wait for a held one", function()
    local c <close> = t.cluster {}
    c:start()
    local follower = c:node(c:wait_leader().id % 3 + 1)
    local outcomes = t.ok(follower:eval [[
      local function try()
        local ok, err = mk.lock.with("job", { timeout_ms = 0 }, function() return true end)
        return ok or err.code
      end
      local held = assert(mk.lock.acquire("job", { timeout_ms = 0 }))
      local while_held = mk.task.with_timeout(500, try)
      held:release()
      return { while_held, try(), try() }
    ]])
    t.eq(outcomes, { "timeout", true, true })
  end, { seeds = 3, modes = { "sim" } })

  t.it("a lock is released only after the holder's processes exit", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:program("job", { stop_ms = 3000 })
    c:start()
    t.ok(c:wait_leader():eval [[
      local holder = mk.task.spawn(function()
        mk.lock.with("job", {}, function() mk.exec.run({ "job" }, { stop_ms = 5000 }) end)
      end)
      mk.task.sleep(500)
      holder:cancel()
      return mk.lock.acquire("job", { timeout_ms = 20000 }) and true
    ]])
    local job = c:programs("job")[1]
    t.ok(job.ended_ms, "the job exits before the lock is reacquired")
    t.ge(job.ended_ms - job.started_ms, 3000)
    t.le(c:now_ms() - job.ended_ms, 100, "the lock is released promptly")
  end, { seeds = 5, modes = { "sim" } })

  t.it("release also waits for processes started by child tasks [slow]", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:program("job", { ignores_stop = true })
    c:start()
    local leader = c:wait_leader()
    local function check(stop_ms, fn)
      t.eq(
        leader:eval(([[
        local function job() mk.exec.run({ "job" }, { stop_ms = %d }) end
        local function timed_out() return select(2, mk.task.with_timeout(500, job)).code end
        local result = assert(mk.lock.with("job", {}, %s))
        return mk.lock.with("job", {}, function() return result end)
      ]]):format(stop_ms, fn)),
        "timeout"
      )
      local runs = c:programs "job"
      local ended_ms = t.ok(runs[#runs].ended_ms, "the job exits before the lock is reacquired")
      t.le(c:now_ms() - ended_ms, 100, "the lock is released promptly")
    end
    check(2000, "timed_out")
    check(5000, "timed_out") -- the maximum cleanup time
    check(
      2000,
      "function() local _ <close> = mk.task.spawn(job) mk.task.sleep(500) return 'timeout' end"
    )
    check(2000, "function() return mk.task.spawn(timed_out):join() end")
  end, { seeds = 5, modes = { "sim" } })

  t.it("a lease is renewed for its work after the granting task has ended", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    local result = c:wait_leader():eval [[
      local granted = mk.task.channel(1)
      mk.task.spawn(function()
        local lease = assert(mk.lease.grant(1000))
        granted:send(lease)
        mk.task.sleep(100)
      end)
      return (granted:recv():run(function()
        mk.task.sleep(3000)
        return "finished"
      end))
    ]]
    t.eq(result, "finished")
  end, { modes = { "sim" } })

  t.it("a canceled holder's lock is renewed until its processes exit", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:program("job", { stop_ms = 4000 })
    c:start()
    t.ok(c:wait_leader():eval [[
      local holder = mk.task.spawn(function()
        mk.lock.with("job", { ttl_ms = 1000 }, function() mk.exec.run({ "job" }, { stop_ms = 4500 }) end)
      end)
      mk.task.sleep(500)
      holder:cancel()
      return mk.lock.acquire("job", { timeout_ms = 20000 }) and true
    ]])
    local job = c:programs("job")[1]
    t.ok(job.ended_ms, "the job exits before the lock is reacquired")
    t.eq(job.code, 0, "the job exits normally after four times the TTL")
    t.le(c:now_ms() - job.ended_ms, 100)
  end, { seeds = 5, modes = { "sim" } })

  t.it(
    "processes of a paused or isolated holder are killed before the lock expires [slow]",
    function(mode)
      local c <close> = t.cluster { mode = mode }
      c:program("job", { ignores_stop = true })
      c:start()
      c:wait_leader()
      local holds =
        [[ mk.lock.with("job", { ttl_ms = 2000 }, function() mk.exec.run { "job" } end) ]]
      for round = 1, 6 do
        local first, second = round % 3 + 1, (round + 1) % 3 + 1
        mk.task.spawn(function()
          c:node(first):eval(holds)
        end)
        local before = #c:programs("job")
        c:run_until(function()
          return #c:programs("job") > before or nil
        end, 10000, "the first job")
        mk.task.spawn(function()
          c:node(second):eval(holds)
        end)
        c:run_for(100)
        if round % 2 == 1 then
          c:pause(first)
        else
          c:isolate(first)
        end
        c:run_until(function()
          return #c:programs("job") > before + 1 or nil
        end, 10000, "the second job")
        local runs = c:programs("job")
        local killed = runs[before + 1]
        t.eq(killed.signal, "KILL")
        t.le(killed.ended_ms, runs[before + 2].started_ms, "the jobs do not overlap")
        c:resume(first)
        c:heal()
        c:crash(second)
        c:restart(second)
        c:wait_leader(10000)
      end
    end,
    { seeds = 3, modes = { "sim" }, timeout_ms = 200000 }
  )

  t.it("processes under nested locks are killed before either lock expires", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:program("job", { ignores_stop = true })
    c:start()
    c:wait_leader()
    for round, ttls_ms in ipairs { { 2000, 60000 }, { 60000, 2000 }, { 2000, 60000 } } do
      local first = round % 3 + 1
      mk.task.spawn_daemon(function()
        c:node(first):eval(([[
          mk.lock.with("outer%d", { ttl_ms = %d }, function()
            mk.lock.with("inner%d", { ttl_ms = %d }, function() mk.exec.run { "job" } end)
          end)
        ]]):format(round, ttls_ms[1], round, ttls_ms[2]))
      end)
      c:run_until(function()
        return c:programs("job")[round]
      end, 10000, "the job runs")
      c:run_for(5000)
      t.eq(c:programs("job")[round].ended_ms, nil, "both locks are renewed")
      c:pause(first)
      c:run_for(2000)
      t.eq(c:programs("job")[round].signal, "KILL", "the shorter lock has expired")
      c:resume(first)
      c:wait_leader(10000)
    end
  end, { seeds = 3, modes = { "sim" } })

  t.it("a lock survives an outage shorter than its TTL", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:start()
    local holder = c:node(c:wait_leader().id % 3 + 1)
    local work = mk.task.spawn(function()
      return holder:eval [[
        return mk.lock.with("job", { ttl_ms = 6000 }, function() mk.task.sleep(20000) return "done" end)
      ]]
    end)
    c:run_for(1950) -- just before the first renewal at 2 s
    c:isolate(holder.id)
    c:run_for(2100)
    c:heal()
    t.eq(work:join(), "done")
  end, { seeds = 20, modes = { "sim" } })

  t.it("the holder's error is preserved when the lock is lost during cleanup", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:program("job", { stop_ms = 4000 })
    c:start()
    local holder = c:node(c:wait_leader().id % 3 + 1)
    local work = mk.task.spawn(function()
      return holder:eval [[
        local ok, err = pcall(mk.lock.with, "job", { ttl_ms = 1000 }, function()
          mk.exec.spawn({ "job" }, { stop_ms = 4500 })
          mk.task.sleep(1000)
          error("holder error", 0)
        end)
        return tostring(err)
      ]]
    end)
    c:run_for(1100)
    c:isolate(holder.id)
    t.eq(work:join(), "holder error")
  end, { seeds = 5, modes = { "sim" } })

  t.it("waiters that are far back in the queue cause few log writes [slow]", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:start()
    local leader = c:wait_leader()
    t.ok(leader:eval [[
      mk.task.spawn(function() mk.lock.with("job", function() mk.task.sleep(60000) end) end)
      mk.task.sleep(100)
      for _ = 1, 100 do mk.task.spawn(function() mk.lock.acquire("job") end) end
      mk.task.sleep(5000)
      return true
    ]])
    local before = leader:commit_index()
    c:run_for(30000)
    t.le(leader:commit_index() - before, 400, "entries written by 100 waiters in 30 s")
  end, { modes = { "sim" } })

  t.it("1,000 concurrent waiters acquire the lock in token order [slow]", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:start()
    local leader = c:wait_leader()
    local term, index = leader:term(), leader:last_index()
    t.eq(
      t.ok(leader:eval [[
      local who, held, newest, wrong = {}, 0, 0, 0
      for i = 1, 1000 do who[i] = i end
      mk.task.map(who, #who, function()
        local _, err = mk.lock.with("x", function(lock)
          wrong = wrong + (lock.token > newest and 0 or 1)
          held, newest = held + 1, lock.token
        end)
        if err then error(err) end
      end)
      return { held, wrong }
    ]]),
      { 1000, 0 }
    )
    t.eq(c:leader():term(), term)
    t.le(leader:last_index() - index, 5000, "entries for leases, tickets, releases and renewals")
  end, { modes = { "sim" }, timeout_ms = 600000 })

  t.it("a query with changed_from blocks until the version changes", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:start()
    local leader = c:wait_leader()
    local late, waited_ms, value, gone = table.unpack(t.ok(leader:eval [[
      local set = assert(mk.kv.set("a", 1))
      local function other(version, ms)
        return mk.raft.query("kv", "get", { key = "a" }, { changed_from = version, timeout_ms = ms })
      end
      local _, late = other(set.version, 500)
      mk.task.spawn(function()
        mk.task.sleep(1000)
        mk.kv.set("b", 1) -- an unrelated key
        mk.task.sleep(1000)
        mk.kv.set("a", 2)
        mk.task.sleep(1000)
        mk.kv.delete("a")
      end)
      local since_ms = mk.time.now_ms()
      local new = assert(other(set.version, 10000))
      local waited_ms = mk.time.now_ms() - since_ms
      local gone, err = other(new.version, 10000)
      return { late.code, waited_ms, new.value, err == nil and gone.version == nil }
    ]]))
    t.eq(late, "timeout")
    t.ge(waited_ms, 2000)
    t.le(waited_ms, 2200)
    t.eq(value, 2)
    t.eq(gone, true)
  end, { modes = { "sim" } })

  t.it("the timeout of acquire includes its requests, but does not cut them short", function(mode)
    local c <close> = t.cluster {
      mode = mode,
      latency_ms = { 200, 200 },
      election_ms = { 3000, 6000 },
      heartbeat_ms = 1000,
    }
    c:start()
    local took_ms, code = table.unpack(t.ok(c:wait_leader(30000):eval [[
      local _ <close> = assert(mk.lock.acquire("job", { timeout_ms = 600 }))
      local since_ms = mk.time.now_ms()
      local _, err = mk.lock.acquire("job", { timeout_ms = 3000 })
      return { mk.time.now_ms() - since_ms, err.code }
    ]]))
    t.ge(took_ms, 3000)
    t.le(took_ms, 3500, "at most one read follows the timeout")
    t.eq(code, "timeout")
  end, { seeds = 5, modes = { "sim" } })

  t.it("a pause during a release is not reported as a task that does not stop", function()
    local c <close> = t.cluster { n = 1 }
    c:start()
    for turns = 0, 5 do
      local node = c:wait_leader()
      local pause =
        c:inject { fault = "pause", subject = "^trigger$", point = "before", for_ms = 6000 }
      node:eval(([[ local finished = mk.task.event()
        mk.task.spawn_daemon(mk.lock.with, "l", function() finished:set() end)
        mk.task.spawn_daemon(function()
          finished:wait()
          for _ = 1, %d do mk.task.sleep(0) end
          for _ = 1, 20000 do end -- ends the run of the script thread after this turn
          mk.kv.set("trigger", true)
        end)
        return true ]]):format(turns))
      pause:wait()
      c:run_for(500)
    end
    t.eq(c:events { name = "error" }, {})
  end, { modes = { "sim" } })

  t.it("wait_end returns when an abandoned lease expires", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    local ended = c:wait_leader():eval [[ local lease
      mk.task.spawn(function() lease = assert(mk.lease.grant(1000)) end):join()
      return { ended = lease:wait_end(3000), valid = lease:is_valid() } ]]
    t.eq(ended, { ended = true, valid = false })
  end, { modes = { "sim", "real" } })

  t.it("a lease keeps its remaining time across a leader crash", function(mode)
    local c <close> = t.cluster { mode = mode }
    c:start()
    local leader = c:wait_leader()
    local granted = c:propose("kv", "lease_grant", { ttl_ms = 3000 })
    t.ok(c:propose("kv", "set", { key = "k", value = 1, lease = granted.id }))
    c:run_for(2000)
    c:crash(leader.id)
    c:wait_leader()
    local elected_ms = c:now_ms()
    c:run_for(500)
    local function key_exists()
      return t.ok(c:query("kv", "get", { key = "k" })).version
    end
    t.ok(key_exists())
    c:run_until(function()
      return not key_exists()
    end, 10000, "the lease expires")
    local took_ms = c:now_ms() - elected_ms
    t.ge(took_ms, 900)
    t.le(
      took_ms,
      3500,
      "the lease is extended only by the election and the time since the last entry"
    )
  end, { seeds = 20, modes = { "sim" } })
end)

t.it("a contender retries a failed read of the queue until its timeout", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  local outcomes = c:wait_leader():eval [[
    local raft = require "moonkeeper.api.raft"
    local query = raft.query
    local function acquire(failures)
      function raft.query(machine, name, ...)
        if name == "list" and failures > 0 then
          failures = failures - 1
          return nil, require("moonkeeper.core").error("busy", "too many requests")
        end
        return query(machine, name, ...)
      end
      local lock <close>, err = mk.lock.acquire("job", { timeout_ms = 1000 })
      return lock and "held" or err.code
    end
    return { acquire(2), acquire(math.huge) }
  ]]
  t.eq(outcomes, { "held", "busy" })
end, { modes = { "sim" } })
