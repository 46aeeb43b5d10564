-- Commit hooks receive every matching entry across restarts, crashes, snapshots and deployments.
local t = require "moonkeeper.test"
local apps = require "lib.apps"
local archive = require "lib.archive"

local SCRIPT, RETRY_MAX_MS = archive.SCRIPT, archive.RETRY_MAX_MS
local SWAPPED = "tests/scenarios/scripts/two_archivers.lua"
local SIM = { modes = { "sim" }, seeds = 5, timeout_ms = 1000000 }
local SAVED_MS = 1500 -- Positions are saved once a second.

local function find_follower(c)
  return c:wait_leader().id % 3 + 1
end

local function snapshot(c, id)
  t.ok(c:node(id):eval "mk.raft.barrier() return mk.raft.snapshot()")
end

t.describe("a commit hook", function()
  apps.it("receives the writes that took effect while its node was stopped", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 3 })
    local id = find_follower(c)
    a.delay_ms = 300 -- The stop waits for the first call, and does not start the second.
    a:write(1, 2)
    c:stop(id)
    a.delay_ms = nil
    a:write(3)
    t.err("conflict", c:propose("kv", "set", { key = "k", value = "rejected", if_version = 0 }))
    c:restart(id)
    c:run_for(3000)
    t.eq(a:list(id), "1 2 3")
  end, SIM)

  apps.it("repeats nothing after a stop during a backlog", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 1 })
    a.delay_ms = 900
    a:write(1, 2, 3, 4, 5)
    c:stop(1)
    a.delay_ms = nil
    c:restart(1)
    c:run_for(2000)
    t.eq(a:list(1), "1 2 3 4 5")
  end, SIM)

  t.it("leaves no hole if its node crashes during its first call [slow]", function()
    local values = {}
    local c <close> = t.cluster { n = 3, scripts = { SCRIPT } }
    c:http_server("http://archive.example/", function(node, request)
      if node.id == 3 then
        values[#values + 1] = request.body
      end
    end)
    c:start(1)
    c:start(2)
    c:wait_leader()
    for value = 1, 2 do
      t.ok(c:propose("kv", "set", { key = "k", value = value }))
    end
    c:start(3)
    while #values == 0 do
      c:run_for(0.1)
    end
    c:crash(3)
    c:restart(3)
    c:run_for(3000)
    t.eq(values[#values], "2")
  end, SIM)

  apps.it("repeats only the last second after a power loss on all nodes", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 3 })
    a:write(1)
    c:run_for(SAVED_MS)
    a.down.a = true
    a:write(2, 3)
    for id = 1, 3 do
      c:crash(id, { host = true })
    end
    c:run_for(100) -- Requests in flight are refused.
    a.down.a = nil
    c:start()
    c:run_for(5000)
    for id = 1, 3 do
      t.eq(a:list(id), "1 2 3")
    end
  end, SIM)

  apps.it("misses nothing through snapshots and a crash while it fails", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 1, snapshot = { keep_entries = 0 } })
    a.down.a = true
    a:write(1)
    t.err("conflict", c:propose("kv", "set", { key = "k", value = "rejected", if_version = 0 }))
    a:write(2)
    snapshot(c, 1)
    c:crash(1)
    a.down.a = nil
    c:restart(1)
    c:run_for(3000)
    t.eq(a:list(1), "1 2")
  end, SIM)

  apps.it("resumes at a saved position that precedes the snapshot", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 1, snapshot = { keep_entries = 0 } })
    c:run_for(SAVED_MS)
    a:write(1, 2)
    snapshot(c, 1)
    c:run_for(50)
    c:crash(1)
    c:restart(1)
    c:run_for(3000)
    t.match(a:list(1), "^1 2[ 12]*$")
    t.eq(a:problem(1, "hook_gap"), nil)
  end, SIM)

  apps.it("is told the exact range that is gone, once and in order", SCRIPT, function(app)
    local c <close>, a = archive.start(
      app,
      { n = 3, snapshot = { keep_entries = 0, hold_bytes = 0 } },
      { hooks = { { label = "a", handles_gaps = true } } }
    )
    local id = find_follower(c)
    local before = a:write(1)
    c:run_for(500)
    c:stop(id)
    local last = a:write(2, 3)
    c:run_for(SAVED_MS)
    snapshot(c, c:wait_leader().id)
    a:write(4)
    c:restart(id)
    c:run_for(5000)
    t.eq(a:list(id), ("1 %d-%d 4"):format(before + 1, last))
    t.eq(a:list(c:wait_leader().id), "1 2 3 4")
  end, SIM)

  apps.it("starts at the present on a node that joins", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 3, spares = 1 })
    a:write(1)
    t.ok(c:add(4))
    c:run_for(2000)
    a:write(2)
    c:run_for(500)
    t.eq(a:list(4), "2")
  end, SIM)

  for _, absence in ipairs { { "stop", "restart" }, { "isolate", "heal" } } do
    t.it(
      ("starts at its deployment on a node that has missed it (%s) [slow]"):format(absence[1]),
      function()
        local app = apps.deployed(SCRIPT)
        local c <close>, a = archive.start(app, { n = 3 }, { hooks = {} })
        local id = find_follower(c)
        c[absence[1]](c, id)
        c:run_for(3000)
        a:write(1)
        app.update(c, { hooks = { { label = "a" } } })
        a:write(2)
        c[absence[2]](c, absence[1] == "stop" and id or nil)
        c:run_for(10000)
        for node = 1, 3 do
          t.eq(a:list(node), "2")
        end
      end,
      SIM
    )
  end

  t.it("resumes if a rollback brings it back", function()
    local app = apps.deployed(SCRIPT)
    local c <close>, a = archive.start(app, { n = 1 })
    app.update(c, { hooks = {} })
    c:run_for(3000)
    a:write(1)
    t.ok(c:propose("mk.apps", "rollback", { name = "archiver" }))
    c:run_for(3000)
    a:write(2)
    c:run_for(500)
    t.eq(a:list(1), "1 2")
  end, SIM)

  t.it("starts at the first entry on a founding member that is late", function()
    local seen = {}
    local c <close> = t.cluster { n = 3, scripts = { SCRIPT } }
    c:http_server("http://archive.example/", function(node)
      seen[node.id] = true
    end)
    c:start()
    c:isolate(3)
    c:wait_leader()
    t.ok(c:propose("kv", "set", { key = "k", value = 1 }))
    c:heal()
    c:run_for(3000)
    t.eq(seen, { true, true, true })
  end, SIM)
end)

t.describe("after a new version", function()
  local A, B, X = { label = "a" }, { label = "b" }, { label = "x" }
  local NAMED_A, NAMED_B = { label = "a", name = "a" }, { label = "b", name = "b" }

  -- The hook b is stuck on the value 1 when the version changes, and a has handled it.
  local function it_resumes(name, old, new, expected)
    apps.it(name, SCRIPT, function(app)
      local c <close>, a = archive.start(app, { n = 1 }, { hooks = old })
      a.down.b = true
      a:write(1)
      c:run_for(27000) -- The next repetition is several seconds away.
      a.down.b = nil
      app.update(c, { hooks = new, revision = 1 })
      a:write(2)
      c:run_for(1000)
      t.eq({ a = a:list(1, "a"), b = a:list(1, "b"), x = a:list(1, "x") }, expected)
    end, SIM)
  end

  it_resumes(
    "named hooks resume, and a new one starts at the present",
    { NAMED_A, NAMED_B },
    { { label = "x", name = "x" }, NAMED_B, NAMED_A },
    { a = "1 2", b = "1 2", x = "2" }
  )
  it_resumes(
    "unnamed hooks resume at the oldest position",
    { A, B },
    { A, B },
    { a = "1 1 2", b = "1 2", x = "" }
  )
  it_resumes(
    "unnamed hooks are not confused by one with another filter",
    { A, B },
    { { label = "x", cmd = "delete" }, A, B },
    { a = "1 1 2", b = "1 2", x = "" }
  )
  it_resumes(
    "ambiguous hooks resume at the oldest position",
    { A, B },
    { X, B, A },
    { a = "1 1 2", b = "1 2", x = "1 2" }
  )
  it_resumes(
    "the remaining hook of two loses nothing",
    { A, B },
    { B },
    { a = "1", b = "1 2", x = "" }
  )
  it_resumes(
    "a hook that has been given a name loses nothing",
    { B },
    { NAMED_B },
    { a = "", b = "1 2", x = "" }
  )
  it_resumes(
    "a hook that has been renamed loses nothing",
    { NAMED_B },
    { { label = "b", name = "other" } },
    { a = "", b = "1 2", x = "" }
  )
  it_resumes(
    "a hook that has lost its name loses nothing",
    { NAMED_B },
    { B },
    { a = "", b = "1 2", x = "" }
  )
  it_resumes(
    "a hook that has taken the filter of another loses nothing",
    { A, { label = "b", cmd = false } },
    { A, B },
    { a = "1 1 2", b = "1 2", x = "" }
  )

  apps.it("unnamed hooks that have changed places lose nothing", SWAPPED, function(app)
    local c <close>, a = archive.start(app, { n = 1 })
    a.down.b = true
    a:write(1)
    c:run_for(27000)
    a.down.b = nil
    app.update(c, { is_swapped = true })
    a:write(2)
    c:run_for(1000)
    t.eq({ a:list(1, "a"), a:list(1, "b") }, { "1 1 2", "1 2" })
    t.ok(a:problem(1, "hook_unmatched"))
  end, SIM)

  apps.it("only a local app forgets a removed hook", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 1 }, { hooks = { NAMED_A, NAMED_B } })
    app.update(c, { hooks = { NAMED_A } })
    a:write(1)
    c:run_for(SAVED_MS)
    app.update(c, { hooks = { NAMED_A, NAMED_B } })
    a:write(2)
    c:run_for(500)
    t.eq({ a:list(1, "a"), a:list(1, "b") }, { "1 2", app.kind == "local" and "2" or "1 2" })
  end, SIM)

  t.it("a hook that only a rejected version lacked misses nothing", function()
    local c <close>, a = archive.start(apps.deployed(SCRIPT), { n = 1 }, { hooks = { NAMED_A } })
    c:allow_errors "the version is broken"
    t.ok(
      c:deploy(
        "archiver",
        SCRIPT,
        { config = { hooks = { NAMED_B }, fails_trial = true }, wait = false }
      )
    )
    c:run_for(500)
    a:write(1)
    t.eq(a:list(1), "")
    c:run_for(5000)
    t.eq(a:list(1), "1")
  end, SIM)

  t.it("an unnamed hook that only a rejected version lacked misses nothing", function()
    local c <close>, a = archive.start(apps.deployed(SCRIPT), { n = 1 }, { hooks = { A, B } })
    c:allow_errors "the version is broken"
    a.down.a = true
    a:write(1)
    t.ok(
      c:deploy("archiver", SCRIPT, { config = { hooks = { B }, fails_trial = true }, wait = false })
    )
    c:run_for(500)
    a.down.a = nil
    a:write(2)
    c:run_for(5000)
    t.eq(a:list(1), "1 2")
  end, SIM)
end)

t.it("an app that was purged while its node was down is forgotten [slow]", function()
  local app = apps.deployed(SCRIPT)
  local c <close>, a = archive.start(app, { n = 3 })
  local id = find_follower(c)
  c:stop(id)
  t.ok(c:propose("mk.apps", "remove", { name = "archiver" }))
  a:write(1)
  c:restart(id)
  c:run_for(5000)
  app.update(c, {})
  a:write(2)
  c:run_for(500)
  t.eq(a:list(id), "2")
end, SIM)

t.describe("a deployed hook [slow]", function()
  local app = apps.deployed(SCRIPT)
  local A, B = { label = "a", name = "a", handles_gaps = true }, { label = "b", name = "b" }
  local revision = 0

  local function deploy(c, ...)
    revision = revision + 1
    app.update(c, { hooks = { ... }, revision = revision })
    c:run_for(SAVED_MS)
  end

  local function restart(c, id)
    if c:node(id):alive() then
      c:stop(id)
    end
    c:restart(id)
    c:run_for(5000)
  end

  for _, change in ipairs {
    {
      "another filter",
      function(c)
        deploy(c, { label = "x", name = "a", cmd = "delete" })
      end,
    },
    {
      "a removal",
      function(c)
        t.ok(c:remove_app "archiver")
      end,
    },
  } do
    t.it("misses nothing after the rollback of " .. change[1], function()
      local c <close>, a = archive.start(app, { n = 1 }, { hooks = { A } })
      a:write(1)
      change[2](c)
      c:run_for(SAVED_MS)
      a:write(2)
      restart(c, 1)
      t.ok(c:rollback "archiver")
      c:run_for(3000)
      t.eq(a:list(1), "1 2")
    end, SIM)
  end

  for _, count in ipairs { 2, 3, 12 } do -- Ten versions are stored.
    t.it(("misses nothing if its node misses %d deployments"):format(count), function()
      local c <close>, a = archive.start(app, { n = 3 }, { hooks = {} })
      c:stop(3)
      deploy(c, A)
      a:write(1)
      for _ = 2, count do
        deploy(c, A)
      end
      restart(c, 3)
      t.eq(a:list(3), "1")
    end, SIM)
  end

  t.it("keeps its position if no version that its node has run is still stored", function()
    local c <close>, a = archive.start(app, { n = 3 }, { hooks = { A } })
    a:write(1)
    c:run_for(SAVED_MS)
    c:stop(3)
    a:write(2)
    for _ = 1, 12 do
      deploy(c, A)
    end
    restart(c, 3)
    t.eq(a:list(3), "1 2")
  end, SIM)

  t.it("misses nothing if its node misses a rollback and a new name", function()
    local c <close>, a = archive.start(app, { n = 3 }, { hooks = { A } })
    deploy(c)
    c:stop(3)
    a:write(1)
    t.ok(c:propose("mk.apps", "rollback", { name = "archiver" }))
    deploy(c, B)
    restart(c, 3)
    t.eq(a:list(3, "b"), "1")
  end, SIM)

  t.it("has a gap if a snapshot replaces its deployment", function()
    local c <close>, a = archive.start(
      app,
      { n = 3, snapshot = { keep_entries = 0, hold_bytes = 0 } },
      { hooks = {} }
    )
    c:stop(3)
    deploy(c, A)
    local last = a:write(1)
    snapshot(c, c:wait_leader().id)
    restart(c, 3)
    t.eq(
      a:list(3),
      ("%d-%d"):format(t.ok(c:query("mk.apps", "list")).archiver.current.id + 1, last)
    )
  end, SIM)

  t.it("starts anew if its node misses a purge and a deployment", function()
    local c <close>, a = archive.start(app, { n = 3 }, { hooks = { A } })
    c:stop(3)
    t.ok(c:propose("mk.apps", "remove", { name = "archiver" }))
    a:write(1)
    deploy(c, A)
    a:write(2)
    restart(c, 3)
    t.eq(a:list(3), "2")
  end, SIM)

  t.it("does not return to the position of a hook that was removed earlier", function()
    local c <close>, a = archive.start(
      app,
      { n = 1 },
      { hooks = { { label = "a" }, { label = "x" } } }
    )
    deploy(c, { label = "a" })
    a:write(1)
    restart(c, 1)
    deploy(c, { label = "a" }, B)
    t.eq({ a:list(1, "a"), a:list(1, "b") }, { "1", "" })
  end, SIM)

  t.it("is forgotten with the last version that has it", function()
    local c <close>, a = archive.start(app, { n = 1 }, { hooks = { A } })
    for _ = 1, 10 do
      deploy(c)
    end
    a:write(1)
    deploy(c, A)
    t.eq(a:list(1), "")
  end, SIM)

  t.it("causes no save for other entries, until they fill half of the retained log", function()
    local c <close> = archive.start(
      app,
      { n = 1, snapshot = { hold_bytes = 100000 } },
      { hooks = { { label = "a", cmd = "delete" } } }
    )
    local function read_after_write(bytes)
      t.ok(c:propose("kv", "set", { key = "k", value = ("x"):rep(bytes) }))
      c:run_for(3000)
      return t.ok(c:node(1):eval 'return mk.fs.read ".mk-hook-positions"')
    end
    local contents = read_after_write(1)
    t.eq(read_after_write(40000), contents)
    t.ok(read_after_write(20000) ~= contents)
  end, SIM)

  t.it("resumes at a position that release 0.5 has saved", function()
    local c <close>, a = archive.start(app, { n = 1 }, { hooks = { A, B } })
    local first, second = a:write(1), a:write(2)
    c:run_for(SAVED_MS)
    t.ok(c:node(1):eval(
      [[
      local contents = mk.msgpack.encode(1)
      for _, p in ipairs { ... } do
        contents = contents .. mk.msgpack.encode { "archiver", p[1], 0, "", "", p[2], 0, 0, false, 0 }
      end
      assert(mk.fs.remove ".mk-new-copy-.mk-hook-positions")
      return mk.fs.write(".mk-hook-positions", contents)
    ]],
      { "a", first },
      { "b", second }
    ))
    c:crash(1)
    restart(c, 1)
    t.eq({ a:list(1, "a"), a:list(1, "b") }, { "1 2 1 2", "1 2 2" })
  end, SIM)
end)

apps.it("hooks wait while their positions are unreadable", SCRIPT, function(app)
  local c <close>, a = archive.start(app, { n = 1 })
  c:run_for(SAVED_MS)
  t.ok(c:node(1):eval 'return mk.fs.write(".mk-hook-positions", "")')
  t.ok(c:node(1):eval 'return mk.fs.write(".mk-new-copy-.mk-hook-positions", "")')
  c:crash(1)
  c:restart(1)
  c:run_for(3000)
  a:write(1)
  c:run_for(RETRY_MAX_MS)
  t.eq(a:list(1), "")
  t.match(a:problem(1, "hook_positions_failed").cause, "commit hooks cannot start")
  t.match(a:problem(1, "hook_positions_failed").remedy, "aside; the hooks then skip")
  t.ok(c:node(1):eval 'return mk.fs.remove ".mk-hook-positions"')
  t.ok(c:node(1):eval 'return mk.fs.remove ".mk-new-copy-.mk-hook-positions"')
  c:run_for(3000)
  t.eq({ a:list(1), a:problem(1, "hook_positions_failed") }, { "1" })
end, SIM)

apps.it("a full disk is no reason to discard the positions", SCRIPT, function(app)
  local c <close>, a = archive.start(app, { n = 1 })
  c:run_for(SAVED_MS)
  c:disk(1, "full", { of = "scripts", bytes = 0 })
  a:write(1)
  local problem = c:run_until(function()
    c:run_for(500)
    return a:problem(1, "hook_positions_failed")
  end, 30000)
  t.eq(problem.remedy, "Check the free space and the permissions of DATA_DIR/files")
  c:disk(1, "ok")
end, SIM)

t.describe("a commit hook that settings register [slow]", function()
  local function settings(...)
    return { reconciled = { ... } }
  end
  local A, B = { label = "a", name = "a" }, { label = "b", name = "b" }

  for change, hooks in pairs {
    ["an edit"] = { A, { label = "b", name = "a" } },
    ["a new name"] = { A, B },
    ["a new filter"] = { { label = "a", name = "a", cmd = false }, { label = "b", name = "a" } },
    ["an edit without a name"] = { { label = "a" }, { label = "b" } },
  } do
    apps.it("receives its backlog and the next downtime after " .. change, SCRIPT, function(app)
      local c <close>, a = archive.start(app, { n = 3 }, settings(hooks[1]))
      a:write(1)
      c:run_for(500)
      a.down.a = true
      a:write(2, 3)
      app.reconfigure(c, settings(hooks[2]))
      c:run_for(SAVED_MS)
      local id = find_follower(c)
      c:stop(id)
      a:write(4)
      c:restart(id)
      c:run_for(3000)
      t.eq(a:list(id, "b"), "2 3 4")
    end, SIM)
  end

  apps.it("waits only briefly for a predecessor that hangs", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 1 }, settings(A))
    a.delay_ms = 9000
    a:write(1)
    c:run_for(100)
    a.delay_ms = nil
    app.reconfigure(c, settings(B))
    c:run_for(500)
    t.eq(a:list(1, "b"), "")
    c:run_for(2000)
    t.eq(a:list(1, "b"), "1")
  end, SIM)

  local app = apps.deployed(SCRIPT)

  t.it("starts at its deployment, and resumes if a later version brings it back", function()
    local c <close>, a = archive.start(app, { n = 1 }, settings(A))
    for value, config in ipairs { settings(A, B), settings(A), settings(A, B) } do
      a:write(value)
      app.reconfigure(c, config)
      c:run_for(SAVED_MS)
    end
    t.eq({ a:list(1, "a"), a:list(1, "b") }, { "1 2 3", "2 3" })
  end, SIM)

  t.it("does not restart at the position of an unnamed hook that was removed", function()
    local c <close>, a = archive.start(app, { n = 1 }, settings({ label = "a" }, { label = "b" }))
    app.reconfigure(c, settings { label = "b" })
    a:write(1)
    c:run_for(SAVED_MS)
    c:stop(1)
    c:restart(1)
    c:run_for(3000)
    t.eq(a:list(1, "b"), "1")
  end, SIM)

  t.it("does not fail a trial if it was already failing", function()
    local c <close>, a = archive.start(app, { n = 1 }, settings(A))
    a.down.a = true
    a:write(1)
    c:run_for(500)
    local config = settings { label = "a", name = "a", handles_gaps = true }
    t.ok(c:deploy("archiver", SCRIPT, { config = config, trial_ms = 2000 }))
  end, SIM)
end)
