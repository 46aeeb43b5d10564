-- Runs the bundled cron script for a simulated week.
local t = require "moonkeeper.test"
local cron = require "lib.cron"

local MINUTE, HOUR, DAY = cron.MINUTE, cron.HOUR, cron.DAY

t.it("a simulated week of cron with 50 failovers: every slot is accounted for", function(mode)
  local SLOTS = 7 * 24 * 6
  local job = {
    name = "a",
    schedule = "*/10 * * * *",
    missed = "run_all",
    overlap = "queue",
    retries = 1,
    history = SLOTS + 10,
    lease_ms = 16 * MINUTE,
  }
  local c <close> = cron.cluster(
    mode,
    { job },
    { heartbeat_ms = 20000, election_ms = { 60000, 120000 } }
  )
  c:program("job", { run_ms = { 1000, 8 * MINUTE } })
  cron.set_clocks(c, "2024-01-01 00:00")
  c:start()
  c:wait_leader(10 * MINUTE)
  local begin_ms = c:now_ms()
  for failover = 1, 50 do
    c:run_for(math.floor(failover * 7 * DAY / 51) - (c:now_ms() - begin_ms) + math.random(HOUR))
    local leader = c:wait_leader(30 * MINUTE)
    c:crash(leader.id, { host = failover % 2 == 0 })
    c:wait_leader(30 * MINUTE)
    c:restart(leader.id)
  end
  -- Stop between two runs. Exactly on the hour, the next run may already be queued.
  c:run_for(math.max(0, 7 * DAY + 59 * MINUTE - c:now_ms()))
  local runs, states, starts = cron.runs(c, "a"), {}, cron.check_starts(c, 1)
  for i, run in ipairs(runs) do
    states[run.state] = (states[run.state] or 0) + 1
    if i > 1 then
      t.eq(run.slot_ms - runs[i - 1].slot_ms, 10 * MINUTE, "no slot is missing")
    end
    t.eq(starts[run.slot] or 0, run.attempt, run.slot)
  end
  t.ge(#runs, SLOTS)
  t.eq({ ok = states.ok, interrupted = states.interrupted }, states) -- No other state occurs.
end, { modes = { "sim" }, timeout_ms = 8 * DAY })
