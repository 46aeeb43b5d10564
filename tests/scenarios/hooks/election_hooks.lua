-- Hooks receive the events of the current election once for each start of their app, whenever that
-- is.
local t = require "moonkeeper.test"
local apps = require "lib.apps"

local SCRIPT = "tests/scenarios/scripts/election_recorder.lua"
local SIM = { modes = { "sim" }, seeds = 10, timeout_ms = 300000 }
local SETTLE_MS = 5000

-- Returns the events that a hook has received on a node in the current term.
local function seen(c, id, hook, since_ms)
  local events, term = {}, c:wait_leader():term()
  for _, event in ipairs(c:events { name = "election.seen", since_ms = since_ms }) do
    local call = event.payload
    if event.node == id and call.hook == hook and call.term == term then
      events[#events + 1] = call.event
    end
  end
  return events
end

local function expected(c, id)
  return { "term_change", "leader_elected", c:wait_leader().id == id and "leader_ready" or nil }
end

local function expect_once(c, hooks, since_ms, ids)
  c:run_for(SETTLE_MS)
  for _, id in ipairs(ids or { 1, 2, 3 }) do
    for _, hook in ipairs(hooks) do
      t.eq(seen(c, id, hook, since_ms), expected(c, id), ("hook %s on n%d"):format(hook, id))
    end
  end
end

t.describe("election hooks", function()
  apps.it("run once when the app first starts", SCRIPT, function(app)
    local c <close> = app.start { n = 3 }
    expect_once(c, { "named", "unnamed" })
    for id = 1, 3 do
      t.eq(seen(c, id, "spawned"), { "leader_elected" })
      t.eq(seen(c, id, "late"), {}, "a hook that is registered later waits for the next election")
    end
  end, SIM)

  apps.it("run once after a restart of the cluster", SCRIPT, function(app)
    local c <close> = app.start { n = 3 }
    for id = 1, 3 do
      c:crash(id)
    end
    local mark_ms = c:now_ms()
    c:start()
    expect_once(c, { "named", "unnamed" }, mark_ms)
  end, SIM)

  apps.it("run once on a follower that restarts within a term", SCRIPT, function(app)
    local c <close> = app.start { n = 3 }
    c:run_for(SETTLE_MS)
    local id = c:wait_leader().id % 3 + 1
    c:crash(id)
    local mark_ms = c:now_ms()
    c:restart(id)
    expect_once(c, { "named", "unnamed", "once", "replay" }, mark_ms, { id })
  end, SIM)

  apps.it("run once on a node that joins", SCRIPT, function(app)
    local c <close> = app.start { n = 3, spares = 1 }
    t.ok(c:add(4))
    expect_once(c, { "named", "unnamed" }, 0, { 4 })
  end, SIM)

  apps.it(
    "run once more in a new version, which can tell that from an election",
    SCRIPT,
    function(app)
      local c <close> = app.start({ n = 3 }, { waits = true })
      expect_once(c, { "named", "unnamed", "once" })
      local mark_ms = c:now_ms()
      app.update(c, { adds_hook = true })
      expect_once(c, { "named", "unnamed", "once", "replay", "added" }, mark_ms)
      local term = c:leader():term()
      t.ok(c:transfer(c:leader().id % 3 + 1))
      expect_once(c, { "named" }, mark_ms)
      for _, event in ipairs(c:events { name = "election.seen", since_ms = mark_ms }) do
        t.eq(event.payload.replayed, event.payload.term == term or nil)
      end
    end,
    SIM
  )

  apps.it("do not receive the events of a leadership that has ended", SCRIPT, function(app)
    local c <close> = app.start { n = 3 }
    c:run_for(SETTLE_MS)
    local old = c:wait_leader()
    t.ok(c:transfer(old.id % 3 + 1))
    app.update(c, { adds_hook = true })
    expect_once(c, { "added" })
    for _, event in ipairs(c:events { name = "election.seen" }) do
      if event.payload.hook == "added" then
        t.eq(event.payload.term, c:leader():term())
      end
    end
  end, SIM)

  apps.it("see the state that their event announces", SCRIPT, function(app)
    local c <close> = app.start { n = 3 }
    for _ = 1, 10 do
      c:run_for(200)
      t.ok(c:transfer(c:wait_leader().id % 3 + 1))
    end
    local checked = 0
    for _, event in ipairs(c:events { name = "election.seen" }) do
      local call = event.payload
      if call.is_self then
        checked = checked + 1
        t.eq({ call.status.role, call.status.leader_id }, { "leader", "n" .. event.node })
      elseif call.event == "leader_ready" then
        t.ok(call.status.leader_ready)
      end
    end
    t.ge(checked, 10)
  end, SIM)

  t.it("run once more when an app is removed and deployed again [slow]", function()
    local c <close> = t.cluster { n = 3 }
    c:start()
    for _ = 1, 2 do
      local mark_ms = c:now_ms()
      t.ok(c:deploy("recorder", SCRIPT, { trial_ms = 0 }))
      expect_once(c, { "named", "unnamed" }, mark_ms)
      t.ok(c:remove_app "recorder")
      c:run_for(SETTLE_MS)
    end
  end, SIM)

  t.it("receive no leader_elected on a node that has lost its leader [slow]", function()
    local c <close> = t.cluster { n = 3, scripts = { SCRIPT } }
    c:start()
    local id = c:wait_leader().id
    c:run_for(SETTLE_MS)
    c:isolate(id)
    c:run_for(SETTLE_MS)
    t.ok(c:reload(id, { scripts = { { script = SCRIPT, config = { adds_hook = true } } } }))
    c:run_for(SETTLE_MS)
    local events = {}
    for _, event in ipairs(c:events { name = "election.seen" }) do
      if event.payload.hook == "added" then
        events[#events + 1] = event.payload.event
      end
    end
    t.eq(events, { "term_change" })
  end, SIM)
end)
