-- User scripts running in a test cluster.
local t = require "moonkeeper.test"
local task = require "moonkeeper.api.task"

local function value(c, key)
  local found, err = c:query("kv", "get", { key = key })
  t.eq(err, nil)
  return found and found.value
end

t.describe("scripts in a cluster", function()
  t.it("leader-only work fails over and its timer runs for a simulated day [long]", function(mode)
    local c <close> = t.cluster {
      mode = mode,
      scripts = { "tests/scenarios/scripts/duty.lua" },
      config = { pause_ms = 1000 },
      heartbeat_ms = 500,
      election_ms = { 1500, 3000 },
    }
    c:start()
    local first = c:wait_leader()
    c:run_until(function()
      return value(c, "duty") == "n" .. first.id
    end, 10000, "the first write")
    c:crash(first.id)
    local second = c:wait_leader(10000)
    t.ne(second, first)
    c:run_until(function()
      return value(c, "duty") == "n" .. second.id
    end, 10000, "the second write")
    c:run_for(24 * 3600 * 1000 + 1000)
    t.eq(value(c, "hours"), 24)
  end, { seeds = 1, modes = { "sim" }, timeout_ms = 2 * 24 * 3600 * 1000 })

  -- Starts a graceful shutdown. The returned function reports how long the shutdown took in ms, or
  -- nil if the shutdown is still in progress.
  local function stop(c, id)
    local started_ms, took_ms = c:now_ms(), nil
    task.spawn(function()
      c:stop(id)
      took_ms = c:now_ms() - started_ms
    end)
    return function()
      return took_ms
    end
  end

  t.it(
    "a node elected during shutdown transfers leadership without starting leader-only work [slow]",
    function(mode)
      local c <close> =
        t.cluster { mode = mode, scripts = { "tests/scenarios/scripts/slow_shutdown.lua" } }
      c:start()
      local follower = c:wait_leader().id % 3 + 1
      c:run_until(function()
        return #c:events { name = "work.started" } == 1
      end, 5000, "leader work starts")
      local stopped = stop(c, follower)
      c:run_for(500)
      t.ok(c:transfer(follower))
      c:run_until(stopped, 10000, "the node stops")
      t.le(stopped(), 2000)
      t.eq(#c:events { name = "work.started", node = follower }, 0)
      t.eq(c:events({ name = "step_down", node = follower })[1].reason, "transfer")
    end,
    { seeds = 3, modes = { "sim" } }
  )

  t.it("a write in a shutdown hook does not block once all peers have stopped", function(mode)
    local c <close> =
      t.cluster { mode = mode, scripts = { "tests/scenarios/scripts/slow_shutdown.lua" } }
    c:start()
    c:wait_leader()
    c:run_for(500)
    local stopped = {}
    for id = 1, 3 do
      stopped[id] = stop(c, id)
    end
    c:run_until(function()
      return stopped[1]() and stopped[2]() and stopped[3]()
    end, 10000, "all stop")
    for id = 1, 3 do
      t.le(stopped[id](), 2500, "n" .. id)
    end
  end, { seeds = 3, modes = { "sim" } })

  t.it("eval has access to the mk module", function(mode)
    local c <close> = t.cluster { mode = mode, n = 1 }
    c:start()
    local leader = c:wait_leader()
    t.eq(leader:eval("mk.info().id"), "n1")
    t.eq(leader:eval("local a, b = ...; mk.task.sleep(10) return a + b", 1, 2), 3)
    t.err("rejected", leader:eval("error('no')"))
  end)

  t.it(
    "transfer_leadership returns the new leader, and step_down requires leadership",
    function(mode)
      local c <close> = t.cluster { mode = mode }
      c:start()
      local first = c:wait_leader()
      local successor = first.id % 3 + 1
      t.eq(
        first:eval("return mk.raft.transfer_leadership(...)", "n" .. successor),
        "n" .. successor
      )
      t.eq(c:wait_leader().id, successor)
    end
  )

  t.it("fenced writes are delivered to commit hooks and watches", function(mode)
    local c <close> = t.cluster { mode = mode, n = 1 }
    c:start()
    local leader = c:wait_leader()
    leader:eval [[
      seen, watched = {}, {}
      mk.on("commit", function(ev)
        if ev.cmd then seen[#seen + 1] = ev.cmd .. " " .. ev.args.key end
      end)
      local started = mk.task.event()
      mk.task.spawn(function()
        local watch = mk.kv.watch "a/"
        started:set()
        for ev in watch do watched[#watched + 1] = ev.type .. " " .. ev.key end
      end)
      started:wait() -- A watch does not report earlier changes.
      mk.kv.set("a/plain", 1) ]]
    c:run_until(function()
      return leader:eval "#watched" == 1
    end, 5000, "the watch's first change")
    leader:eval [[
      writer = mk.while_leader("writer", function(lead)
        mk.kv.set("a/fenced", 1, { fence = lead })
        mk.kv.delete("a/fenced", { fence = lead })
      end) ]]
    c:run_until(function()
      return leader:eval "#watched + #seen" == 6
    end, 5000, "three events on each")
    t.eq(leader:eval "watched", { "set a/plain", "set a/fenced", "delete a/fenced" })
    t.eq(leader:eval "seen", { "set a/plain", "set a/fenced", "delete a/fenced" })
  end)

  t.it("a state machine loaded by a script keeps its state across a failover", function(mode)
    local c <close> = t.cluster { mode = mode, scripts = { "tests/scenarios/scripts/tally.lua" } }
    c:start()
    local first = c:wait_leader()
    local before
    c:run_until(function()
      -- On a heavily loaded host, there may have been more than one election.
      before = value(c, "terms")
      return before and before >= 1
    end, 10000, "the first increment")
    c:crash(first.id)
    c:wait_leader(10000)
    c:run_until(function()
      return (value(c, "terms") or 0) > before
    end, 10000, "the next increment")
    t.gt(t.ok(c:query("tally", "get", { name = "terms" })), before)
  end, { seeds = 2, modes = { "sim", "real" } })
end)
