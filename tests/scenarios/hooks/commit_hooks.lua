-- Tests the machine, cmd and fields options of commit hooks, and the reuse of tasks across hook
-- calls.
local t = require "moonkeeper.test"
local apps = require "lib.apps"

local SIM = { modes = { "sim" }, seeds = 3 }
-- record(opts) registers a hook and returns the hook and a list of the keys that it has received.
local PROLOGUE = [[
  local function record(opts)
    local keys = mk.array {}
    return keys, mk.on("commit", function(ev) keys[#keys + 1] = ev.args and ev.args.key end, opts)
  end
  local function write(key)
    local index = assert(mk.kv.set(key, 1)).index
    assert(mk.kv.delete(key))
    mk.task.sleep(10)
    return index
  end
]]

local function it_returns(name, source, expected)
  t.it(name, function()
    local c <close> = t.cluster { n = 1 }
    c:allow_errors "injected"
    c:start()
    t.eq(t.ok(c:wait_leader():eval(PROLOGUE .. source)), expected)
  end, SIM)
end

it_returns(
  "the kv command that expires a lease always has an empty table of arguments",
  [[
    local wakes = mk.task.channel(1)
    mk.on("commit", function(ev) wakes:send(ev.args) end, { machine = "kv", cmd = "wake" })
    assert(mk.raft.propose("kv", "lease_grant", { ttl_ms = 1000 }))
    local of_leader = wakes:recv()
    assert(mk.raft.propose("kv", "wake", 5))
    local with_number = wakes:recv()
    assert(mk.raft.propose("kv", "wake", { key = 5 }))
    local with_table = wakes:recv()
    return { of_leader, with_number, with_table }
  ]],
  { {}, {}, {} }
)

t.describe("a commit filter", function()
  it_returns(
    "selects commands independently of other hooks",
    [[
    local sets, deletes = record { cmd = "set" }, record { machine = "kv", cmd = "delete" }
    local other = record { machine = "other" }
    write "a"
    local all = record {}
    write "b"
    return { sets, deletes, other, all }
  ]],
    { { "a", "b" }, { "a", "b" }, {}, { "b", "b" } }
  )

  it_returns(
    "does not hide earlier entries from a hook with a start index",
    [[
    local sets = record { cmd = "set" }
    local index = write "a"
    local deletes = record { cmd = "delete", from_index = index + 1 }
    write "b"
    return { sets, deletes }
  ]],
    { { "a", "b" }, { "a", "b" } }
  )

  it_returns(
    "works when there are more filters than the node can evaluate natively",
    [[
    for i = 1, 20 do record { machine = "machine" .. i } end
    local sets = record { cmd = "set" }
    write "a"
    return sets
  ]],
    { "a" }
  )

  local SCRIPT = "tests/scenarios/scripts/filtered_hook.lua"
  apps.it(
    "can change in a reload without losing entries that the old filter skipped",
    SCRIPT,
    function(app)
      local c <close> = app.start({ n = 1 }, { cmd = "set" })
      c:run_for(100)
      t.ok(c:propose("kv", "set", { key = "block", value = 1 }))
      t.ok(c:propose("kv", "delete", { key = "block" }))
      app.update(c, { cmd = "delete" })
      c:run_for(3000)
      local calls = {}
      for i, ev in ipairs(c:events { name = "hook.called" }) do
        calls[i] = ev.payload
      end
      t.eq(calls, { "set block", "delete block" })
    end,
    SIM
  )
end)

t.describe("a commit hook", function()
  it_returns(
    "receives only the requested fields",
    [[
    local events = {}
    mk.on("commit", function(ev) events[#events + 1] = ev end,
      { machine = "kv", fields = { "cmd", "applied" } })
    write "a"
    return events
  ]],
    { { cmd = "set", applied = true }, { cmd = "delete", applied = true } }
  )

  it_returns(
    "rejects invalid options",
    [[
    local function check(event, opts) return select(2, pcall(mk.on, event, print, opts)):match "option.*" end
    return { check("commit", { fields = { "indx" } }), check("commit", { machine = "" }),
      check("reload", { cmd = "set" }), check("commit", { fields = "index" }) }
  ]],
    {
      "option fields must list fields of mk.CommitEvent, not 'indx'",
      "option machine must not be empty and requires a commit hook",
      "option cmd must not be empty and requires a commit hook",
      "option fields must be a list of names and requires a commit hook",
    }
  )

  it_returns(
    "never reuses a task that was referenced by an earlier call",
    [[
    local core, calls, tasks, deferred = require "moonkeeper.core", 0, {}, 0
    mk.on("commit", function()
      calls = calls + 1
      if calls % 3 == 1 then tasks[#tasks + 1] = core.current() end
      if calls % 3 == 2 then mk.task.defer(function() deferred = deferred + 1 end) end
    end, { machine = "kv" })
    for _ = 1, 3 do write "a" end
    return { calls, deferred, tasks[1] ~= tasks[2] }
  ]],
    { 6, 2, true }
  )
end)

t.it("the outcome of an entry survives a snapshot and a restart", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  t.ok(c:propose("kv", "set", { key = "k", value = 1 }))
  t.err("conflict", c:propose("kv", "set", { key = "k", value = 2, if_version = 0 }))
  t.ok(c:node(1):eval "return mk.raft.snapshot()")
  t.err("conflict", c:propose("kv", "set", { key = "k", value = 3, if_version = 0 }))
  c:crash(1)
  c:restart(1)
  t.eq(
    t.ok(c:wait_leader():eval [[
    local events = {}
    mk.on("commit", function(ev) events[#events + 1] = ev end,
      { cmd = "set", from_index = 1, include_rejected = true, fields = { "applied", "err" } })
    mk.task.sleep(1000)
    return events
  ]]),
    {
      { applied = true },
      { applied = false, err = "conflict" },
      { applied = false, err = "conflict" },
    }
  )
end, SIM)

t.it("a node stops during the last call of a removed hook", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  t.ok(c:wait_leader():eval [[
    local hook = mk.on("commit", function() mk.task.sleep(20000) end, { cmd = "set" })
    assert(mk.kv.set("k", 1))
    mk.task.sleep(10)
    hook:remove()
    return true
  ]])
  c:stop(1)
end, SIM)

t.it("only a hook that names lease renewals receives them [slow]", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  t.eq(
    c:wait_leader():eval [[
    local counts = { 0, 0, 0 }
    for i, filter in ipairs { {}, { machine = "kv" }, { cmd = "lease_keep" } } do
      mk.on("commit", function(ev) counts[i] = counts[i] + (ev.cmd == "lease_keep" and 1 or 0) end, filter)
    end
    local lease = assert(mk.raft.propose("kv", "lease_grant", { ttl_ms = 5000 }))
    assert(mk.raft.propose("kv", "lease_keep", { id = lease.id }))
    mk.task.sleep(100)
    return counts
  ]],
    { 0, 0, 1 }
  )
end, { modes = { "sim" } })
