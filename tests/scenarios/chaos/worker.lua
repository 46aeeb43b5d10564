-- A leader-only process must never run on two nodes at the same time. The checks use the
-- simulator's process records.
local t = require "moonkeeper.test"
local chaos = require "lib.chaos"
local singleton = require "lib.singleton"

t.describe("a leader-only worker under random faults", function()
  t.it("never runs on two nodes at once and eventually starts", function(mode)
    local c <close> =
      t.cluster { n = 3, mode = mode, scripts = { "tests/scenarios/scripts/worker.lua" } }
    local stubborn = math.random(3) == 1
    c:program("worker", { ignores_stop = stubborn, stop_ms = not stubborn and 400 or nil })
    c:start()
    chaos.run(c, { seconds = 60 })
    singleton.wait_for(c, "worker")
    c:check_no_overlap { program = "worker" }
  end, { modes = { "sim" }, seeds = 4, timeout_ms = 300000 })

  t.it(
    "never runs on two nodes at once when a leader steps down before its lease expires",
    function(mode)
      local c <close> = t.cluster {
        n = 3,
        mode = mode,
        prevote = false,
        scripts = { "tests/scenarios/scripts/worker.lua" },
      }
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
    end,
    { modes = { "sim" }, seeds = 10, timeout_ms = 300000 }
  )
end)
