-- A leader-only process must never run on two nodes at the same time. The checks use the
-- simulator's process records.
local t = require "moonkeeper.test"
local chaos = require "lib.chaos"
local singleton = require "lib.singleton"

t.describe("a leader-only worker under random faults", function()
  t.it("never runs on two nodes at once and eventually starts", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode, scripts = { "tests/scenarios/scripts/worker.lua" } }
    local stubborn = math.random(3) == 1
    c:program("worker", { ignores_stop = stubborn, stop_ms = not stubborn and 400 or nil })
    c:start()
    chaos.run(c, { seconds = 60 })
    singleton.wait_for(c, "worker")
    c:check_no_overlap { program = "worker" }
  end, { modes = { "sim" }, seeds = 4, timeout_ms = 300000 })

  t.it("never runs on two nodes at once and eventually starts when managed by bundled:worker", function(mode)
    local workers = {
      { name = "a", argv = { "a" }, stop_ms = 300, restart_ms = 50, well_after_ms = 2000 },
      { name = "b", argv = { "b" }, stop_ms = 300, restart_ms = 50, restart_max_ms = 1000,
        give_up_after = 4 },
    }
    -- Leader crashes in quick succession can be attributed to a worker, so keep avoid_ms short.
    local c <close> = t.cluster { n = 3, mode = mode, scripts = { "scripts/worker.lua" },
      config = { workers = workers, avoid_ms = 10000 } }
    c:program("a", { ignores_stop = math.random(3) == 1 })
    c:program("b", { run_ms = { 10, 5000 }, stop_ms = 200 })
    c:program("b", { run_ms = 10, code = 1, node = math.random(3) })
    c:start()
    chaos.run(c, { seconds = 60 })
    for _, name in ipairs { "a", "b" } do
      singleton.wait_for(c, name)
      c:check_no_overlap { program = name }
    end
  end, { modes = { "sim" }, seeds = 4, timeout_ms = 300000 })

  t.it("never runs on two nodes at once when a leader steps down before its lease expires", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode, prevote = false,
      scripts = { "tests/scenarios/scripts/worker.lua" } }
    c:program("worker", { ignores_stop = true })
    c:start()
    for _ = 1, 60 do
      local leader = c:wait_leader()
      local other = leader.id % 3 + 1
      c:run_for(300)
      c:drop(leader.id, other, 1) -- The follower misses heartbeats and increases its term.
      c:run_for(math.random(300, 900))
      c:drop(leader.id, other, 0)
      c:run_for(300)
    end
    c:check_no_overlap { program = "worker" }
  end, { modes = { "sim" }, seeds = 10, timeout_ms = 300000 })

  t.it("runs on two nodes at once if it relies only on election events", function(mode)
    local c <close> = t.cluster { n = 3, mode = mode,
      scripts = { "tests/scenarios/scripts/unsafe_worker.lua" } }
    c:program("worker")
    c:start()
    local rounds = 0
    local is_exclusive, err
    repeat -- For about 2 in 1,000 seeds, one round is not enough to produce an overlap.
      rounds = rounds + 1
      chaos.run(c, { seconds = 60, faults = { "pause", "partition", "isolate" } })
      is_exclusive, err = pcall(c.check_no_overlap, c, { program = "worker" })
    until rounds == 5 or not is_exclusive
    t.match(tostring(err), "two runs of worker overlapped")
  end, { modes = { "sim" }, timeout_ms = 300000 })
end)
