-- Tests which entries hooks and watches receive after a restart, and how watches resume.
local t = require "moonkeeper.test"

local SIM = { modes = { "sim" }, seeds = 5 }
local SCRIPTS = { "tests/scenarios/scripts/replay_recorder.lua" }

local function set(c, value)
  return t.ok(c:propose("kv", "set", { key = "k", value = value }))
end

local function seen(c, id)
  c:run_for(5000)
  return t.ok(c:node(id):eval "return mk.cluster.call(mk.info().id, 'seen')")
end

t.describe("after a restart", function()
  t.it(
    "replayed entries are delivered again only to hooks and watches that have a start index [slow]",
    function()
      local c <close> = t.cluster { n = 4, scripts = SCRIPTS }
      c:start()
      local id = c:wait_leader().id % 4 + 1
      t.ok(c:remove(id % 4 + 1))
      set(c, "a")
      t.eq(seen(c, id).members, tostring(c:node(id % 4 + 1)))
      c:crash(id)
      set(c, "b")
      c:restart(id)
      t.eq(
        seen(c, id),
        { hook = "b", watch = "b", hook_from = "ab", watch_from = "ab", members = "" }
      )
    end,
    SIM
  )

  t.it("a commit hook receives nothing until its node has a leader", function()
    local c <close> = t.cluster { scripts = SCRIPTS }
    c:start()
    c:wait_leader()
    set(c, "a")
    c:run_for(5000) -- The node will apply the entry at its next start.
    for id = 1, 3 do
      c:crash(id, { host = true })
    end
    c:restart(1)
    t.eq(seen(c, 1).hook_from, "")
    c:restart(2)
    t.eq(seen(c, 1).hook_from, "a")
  end, { modes = { "sim" } })

  t.it("the watch of a deployed app starts only after its node has caught up [slow]", function()
    local c <close> = t.cluster {}
    c:start()
    local id = c:wait_leader().id % 3 + 1
    c:run_for(500) -- All nodes take part in the rollout.
    t.ok(c:deploy("recorder", SCRIPTS[1], { trial_ms = 0 }))
    c:crash(id)
    set(c, "a")
    c:restart(id)
    c:run_for(5000)
    set(c, "b")
    t.eq(
      seen(c, id),
      { hook = "ab", watch = "b", hook_from = "ab", watch_from = "ab", members = "" }
    )
  end, SIM)

  t.it("a reloaded local app does not receive the changes again", function()
    local c <close> = t.cluster { n = 1, scripts = SCRIPTS }
    c:start()
    c:wait_leader()
    set(c, "a")
    t.ok(c:node(1):reload { force = true })
    set(c, "b")
    t.eq(seen(c, 1).watch, "b")
  end, SIM)

  t.it("entries that replace an uncommitted log tail are delivered as new entries", function()
    local c <close> = t.cluster { scripts = SCRIPTS }
    c:start()
    local old = c:wait_leader()
    set(c, "a")
    c:run_for(1500) -- The hook's position is saved.
    c:isolate(old.id)
    for _ = 1, 10 do
      old:submit "uncommitted"
    end
    c:run_for(100)
    c:crash(old.id)
    c:wait_leader(10000)
    t.lt(set(c, "b").index, 15)
    c:heal()
    c:restart(old.id)
    t.eq(
      seen(c, old.id),
      { hook = "b", watch = "b", hook_from = "ab", watch_from = "ab", members = "" }
    )
  end, SIM)

  t.it("a watch receives the history before the snapshot [slow]", function()
    local c <close> = t.cluster { scripts = SCRIPTS }
    c:start()
    c:wait_leader()
    set(c, "a")
    set(c, "b")
    t.ok(c:node(1):eval "mk.raft.barrier() return mk.raft.snapshot()")
    c:stop(1)
    c:start(1)
    local events = seen(c, 1)
    t.eq({ events.watch, events.watch_from }, { "", "ab" })
  end, SIM)
end)

t.it("a watch flags the last change that it receives from each transaction", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  local flags = t.ok(c:wait_leader():eval [[
    local live, ops = mk.kv.watch "o/", {}
    for i, key in ipairs { "o/1", "o/2", "other" } do ops[i] = { op = "set", key = key, value = i } end
    local index = assert(mk.kv.txn(ops)).results[1].index
    assert(mk.kv.set("o/3", 3))
    local function read(watch) return { watch:next().last, watch:next().last, watch:next().last } end
    return { read(live), read(mk.kv.watch("o/", { from_index = index })) }
  ]])
  t.eq(flags, { { false, true, true }, { false, true, true } })
end, SIM)
