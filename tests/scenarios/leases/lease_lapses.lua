-- When work stops because its lease has run out, the event names the stall and the setting to
-- raise.
local cron = require "lib.cron"
local t = require "moonkeeper.test"
local tasks = require "lib.tasks"

local HOLDER, STALL_MS = 1, 20000

local function start(leader)
  t.requires "sim"
  local c = t.cluster { event_history = true }
  c:program "work"
  c:start()
  c:wait_leader()
  t.ok(c:transfer(leader))
  t.ok(c:deploy("own", "tests/scenarios/scripts/short_leases.lua", { trial_ms = 0 }))
  c:run_for(2000)
  return c
end

local function on_holder(settings)
  settings.argv, settings.nodes = { "work" }, { "n1" }
  return settings
end

local function start_bundled_work(c)
  local function deploy(name, config)
    t.ok(c:deploy(name, "bundled:" .. name, { config = config, trial_ms = 0 }))
  end
  deploy("worker", { workers = { on_holder { name = "w", lease_ms = 5000 } } })
  deploy("cron", { jobs = { on_holder { name = "job", schedule = "@yearly", lease_ms = 5000 } } })
  deploy("tasks", {
    move_after_ms = 5000,
    kinds = { sole = on_holder { exclusive = true, lease_ms = 5000 }, shared = on_holder {} },
  })
  cron.request(c, "job")
  tasks.submit(c, { kind = "sole" })
  tasks.submit(c, { kind = "shared" })
  c:run_for(3000)
end

-- Returns the first event of a kind and subject, or nil.
local function find_event(c, kind, subject)
  local reply = t.ok(c:node(HOLDER):eval 'return require("moonkeeper.core").request "events"')
  for _, event in ipairs(reply.events) do
    if event.kind == kind and event.subject == subject then
      return event
    end
  end
end

local function pause(c, ms)
  c:pause(HOLDER)
  c:run_for(ms)
  c:resume(HOLDER)
end

local function isolate(c, ms)
  c:isolate(HOLDER)
  c:run_for(ms)
  c:heal()
end

local function block_disks(ids)
  return function(c, ms)
    for _, id in ipairs(ids) do
      c:disk(id, "stall", { ms = ms })
    end
    c:run_for(ms)
  end
end

-- With `spares_majority`, the other nodes can declare a task lost that is not exclusive.
local PAUSE = { cause = "pause", inject = pause, text = "was paused", spares_majority = true }
local OUTAGE = { cause = "network", inject = isolate, text = "unreachable", spares_majority = true }
local STALLS = {
  PAUSE,
  OUTAGE,
  { cause = "disk", inject = block_disks { 1, 2, 3 }, text = "disk was slow" },
  { cause = "commit", inject = block_disks { 2, 3 }, text = "other nodes' slow disks" },
}

local function check_event(event, stall, setting)
  t.ok(event, "the event exists")
  t.eq(event.cause, stall.cause, event.message)
  for _, text in ipairs { stall.text, ("%.1f s"):format(event.stall_ms / 1000), setting } do
    t.ok(event.message:find(text, 1, true), event.message)
  end
end

t.describe("the loss of a key lease", function()
  for _, stall in ipairs(STALLS) do
    t.it(("has the cause %s [slow]"):format(stall.cause), function()
      local c <close> = start(math.random(2))
      pause(c, 2000) -- A stall that the work has survived is not the cause.
      c:wait_leader()
      start_bundled_work(c)
      stall.inject(c, STALL_MS)
      c:run_for(5000)
      local function check(kind, subject, setting)
        local event = find_event(c, kind, subject)
        check_event(event, stall, setting)
        t.ge(event.stall_ms, 2000)
        t.le(event.stall_ms, STALL_MS + 2000)
      end
      check("singleton_released", "s", "stall_tolerance_ms, or ttl_ms")
      check("singleton_released", "worker/w", "lease_ms")
      check("lock_lost", "l", "ttl_ms")
      check("run_interrupted", "job", "lease_ms")
      check("run_interrupted", "sole", "lease_ms")
      if stall.spares_majority then
        check("run_interrupted", "shared", "move_after_ms")
      end
    end, { timeout_ms = 120000 })
  end

  t.it("is not blamed on an earlier stall if the lease is revoked", function()
    local c <close> = start(2)
    pause(c, 2000)
    c:run_for(4000)
    local ticket = t.ok(c:query("kv", "list", { prefix = "lock/l/" })).items[1]
    t.ok(c:propose("kv", "lease_revoke", { id = ticket.lease }))
    c:run_for(4000)
    t.eq(
      find_event(c, "lock_lost", "l").message,
      "n1 lost the lock l: its lease was revoked or could not be renewed in time"
    )
    t.eq(find_event(c, "lock_lost", "released"), nil)
    t.eq(find_event(c, "lock_lost", "abandoned"), nil)
  end)
end)

t.describe("the end of leader-only work", function()
  for _, stall in ipairs { PAUSE, OUTAGE } do
    for _, ms in ipairs { 850, 5000 } do
      t.it(("has the cause %s after %d ms [slow]"):format(stall.cause, ms), function()
        local c <close> = start(HOLDER)
        stall.inject(c, ms)
        c:run_for(1000)
        check_event(find_event(c, "leader_work_stopped", "n1"), stall, "raise election_ms")
      end)
    end
  end

  t.it("is no event if all of it is interruptible [slow]", function()
    local c <close> = start(HOLDER)
    t.ok(c:remove_app "own")
    start_bundled_work(c)
    pause(c, 5000)
    c:run_for(1000)
    t.eq(find_event(c, "leader_work_stopped", "n1"), nil)
  end)

  t.it("is no event if the leader steps down on request", function()
    local c <close> = start(HOLDER)
    c:node(HOLDER):eval "mk.raft.step_down()"
    c:run_for(3000)
    t.eq(find_event(c, "leader_work_stopped", "n1"), nil)
  end)
end)
