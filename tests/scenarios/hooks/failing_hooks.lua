-- Reports and operator commands for hooks that fail or have missed entries.
local t = require "moonkeeper.test"
local apps = require "lib.apps"
local archive = require "lib.archive"
local core = require "moonkeeper.core"

local SCRIPT, RETRY_MAX_MS = archive.SCRIPT, archive.RETRY_MAX_MS
local REPORTER = "tests/scenarios/scripts/state_reporter.lua"
local SIM = { modes = { "sim" }, seeds = 3, timeout_ms = 1000000 }

local function call(c, method, ...)
  return t.ok(core.request("node_call", c.number, 1, method, { ... }))
end

local function skip(c, index, name)
  return call(c, "hook_skip", "n1", "archiver", index, name).hooks
end

t.describe("a commit hook that keeps failing", function()
  apps.it("is an error after 10 s, until a call succeeds", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 1 })
    a.down.a = true
    local index = a:write(1)
    c:run_for(9000)
    t.eq(a:problem(1, "hook_failing"), nil)
    c:run_for(2500)
    local problem = a:problem(1, "hook_failing")
    t.eq({ problem.severity, problem.subject }, { "error", "archiver/commit/#1" })
    t.match(problem.cause, "commit hook at %S*archiver.lua:14 keeps failing on entry " .. index)
    t.match(problem.cause, "archiver.lua:9: the archive is down")
    local hook = call(c, "hooks", "n1")[1]
    t.ok(hook.is_failing and hook.lag > 0)
    t.match(hook.last_error, "the archive is down")
    a.down.a = nil
    c:run_for(RETRY_MAX_MS)
    t.eq(a:problem(1, "hook_failing"), nil)
  end, SIM)

  apps.it("moves on when an operator skips exactly that entry", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 1 }, {
      hooks = {
        { label = "a", name = "a", rejects = 1 },
        { label = "b", name = "b", rejects = 1 },
      },
    })
    c:allow_errors "the value is invalid"
    local index = a:write(1)
    local next_index = a:write(2)
    c:run_for(27000)
    t.eq(skip(c, next_index), 0)
    t.eq(skip(c, index, "a"), 1)
    c:run_for(100)
    t.eq({ a:list(1, "a"), a:list(1, "b") }, { "2", "" })
    t.eq({ skip(c, index), skip(c, index) }, { 1, 0 })
    c:run_for(1500)
    t.eq({ a:list(1, "b"), a:problem(1, "hook_failing") }, { "2" })
  end, SIM)

  apps.it("has recovered if a new version no longer wants the entry", SCRIPT, function(app)
    local c <close>, a = archive.start(app, { n = 1 })
    a.down.a = true
    a:write(1)
    c:run_for(12000)
    app.update(c, { hooks = { { label = "a", cmd = "delete" } } })
    t.match(a:problem(1, "hook_unmatched").cause, "archiver.lua:14 has no name")
    c:run_for(1500)
    t.eq(a:problem(1, "hook_failing"), nil)
  end, SIM)
end)

t.describe("a trial", function()
  local function deploy(c, config)
    return c:deploy("archiver", SCRIPT, { config = config, trial_ms = 3000 })
  end

  t.it("is not failed by a hook that was already failing [slow]", function()
    local c <close>, a = archive.start(apps.deployed(SCRIPT), { n = 3 })
    a.down.a = true
    a:write(1)
    c:run_for(500)
    t.ok(deploy(c, { revision = 1 }))
  end, SIM)

  t.it("is failed by any other hook, after which the old version receives the entry", function()
    local c <close>, a = archive.start(apps.deployed(SCRIPT), { n = 1 })
    c:allow_errors "the value is invalid"
    a.down.a = true
    a:write(1, 2)
    c:run_for(27000)
    a.down.a = nil
    local _, err = deploy(c, { hooks = { { label = "a", rejects = 2 } } })
    t.match(err.message, "the value is invalid")
    c:run_for(1000)
    t.eq(a:list(1), "1 2")
  end, SIM)
end)

apps.it(
  "a gap that the script does not handle is reported until it is skipped",
  SCRIPT,
  function(app)
    local c <close>, a =
      archive.start(app, { n = 3, snapshot = { keep_entries = 0, hold_bytes = 0 } })
    if c:wait_leader().id == 1 then
      t.ok(c:transfer(2))
    end
    c:stop(1)
    local last = a:write(1, 2)
    c:run_for(1500)
    t.ok(c:wait_leader():eval "return mk.raft.snapshot()")
    for _ = 1, 2 do
      c:restart(1)
      c:run_for(3000)
      t.match(
        a:problem(1, "hook_gap").cause,
        "archiver.lua:14 has missed entries between %d+ and " .. last
      )
      t.eq(a:problem(1, "hook_gap").severity, "error")
      c:stop(1)
    end
    c:restart(1)
    c:run_for(3000)
    t.eq({ skip(c, last - 1), skip(c, last) }, { 0, 1 })
    c:run_for(1500)
    t.eq(a:problem(1, "hook_gap"), nil)
  end,
  SIM
)

t.it("a gap is one event while on_gap fails, and an error once that is skipped [slow]", function()
  local c <close>, a = archive.start(
    apps.deployed(SCRIPT),
    { n = 3, event_history = true, snapshot = { keep_entries = 0, hold_bytes = 0 } },
    { hooks = { { label = "a", handles_gaps = true } } }
  )
  c:stop(1)
  local last = a:write(1, 2)
  c:run_for(1500)
  t.ok(c:wait_leader():eval "return mk.raft.snapshot()")
  a.down.a = true
  c:restart(1)
  c:run_for(5000)
  local gaps = {}
  for _, event in ipairs(call(c, "events", "n1").events) do
    if event.kind == "hook_gap" then
      gaps[#gaps + 1] = event
    end
  end
  t.eq({ #gaps, gaps[1].app, a:problem(1, "hook_gap") }, { 1, "archiver" })
  -- The gap ends at the snapshot, which can include a record of the history after the last write.
  local gap_end = tonumber(gaps[1].message:match "has missed the entries %d+ to (%d+)")
  t.ok(gap_end >= last)
  c:run_for(10000)
  local first = a:problem(1, "hook_failing").cause
    :match("in on_gap, for the entries (%d+) to " .. gap_end)
  t.eq(skip(c, tonumber(first)), 1)
  c:run_for(1500)
  t.eq(a:problem(1, "hook_gap").severity, "error")
end, SIM)

t.describe("a commit hook is a warning while it lags [slow]", function()
  t.it("by a minute", function()
    local c <close>, a = archive.start(apps.deployed(SCRIPT), { n = 2 })
    a.delay_ms = 4000
    for value = 1, 17 do
      a:write(value)
    end
    for _, step in ipairs { { 57000, false }, { 6000, true }, { 8000, false } } do
      c:run_for(step[1])
      for id = 1, 2 do
        t.eq(a:problem(id, "hook_lag") ~= nil, step[2])
      end
    end
  end, SIM)

  t.it("by half of the retained log", function()
    local c <close>, a =
      archive.start(apps.deployed(SCRIPT), { n = 1, snapshot = { hold_bytes = 100000 } })
    a.delay_ms = 4000
    a:write(1, 2, ("x"):rep(45000))
    c:run_for(3000)
    t.eq(a:problem(1, "hook_lag"), nil)
    a:write(("x"):rep(10000))
    c:run_for(3000)
    t.match(a:problem(1, "hook_lag").cause, "archiver.lua:14 is .* half of the retained log")
  end, SIM)
end)

local function find_failing(node)
  for _, problem in ipairs(t.ok(node:status()).problems) do
    if problem.code == "hook_failing" then
      return problem
    end
  end
end

apps.it("an election hook is an error for as long as its event is current", REPORTER, function(app)
  local c <close> = app.start({ n = 3 }, { events = { "leader_ready" } }, function(c)
    c:allow_errors "the proxy is down"
    c:http_server("http://proxy.example/", function()
      return { status = c:now_ms() > 2000 and 503 or 200 }
    end)
  end)
  c:run_for(3000)
  local old = c:wait_leader().id
  local new = c:node(old % 3 + 1)
  t.ok(c:transfer(new.id))
  c:run_for(11500)
  t.match(find_failing(new).cause, "leader_ready hook at %S*state_reporter.lua:13 keeps failing")
  t.ok(c:transfer(old))
  c:run_for(1500)
  t.eq(find_failing(new), nil)
end, SIM)

t.it("a failing election hook fails a trial only if it has been edited [slow]", function()
  local c <close> = t.cluster { n = 1 }
  c:allow_errors "the proxy is down"
  c:allow_errors "a typo"
  local status = 200
  c:http_server("http://proxy.example/", function()
    return { status = status }
  end)
  c:start()
  local function deploy(script, revision)
    local config = { events = { "leader_ready" }, revision = revision }
    return c:deploy("app", script, { config = config, trial_ms = 1000 })
  end
  t.ok(deploy(REPORTER, 1))
  status = 503
  c:crash(1)
  c:restart(1)
  c:run_for(5000)
  t.ok(deploy(REPORTER, 2))
  local _, err = deploy("tests/scenarios/scripts/broken_promotion.lua", 2)
  t.match(t.ok(err).message, "a typo")
end, SIM)

t.it("an election hook that failed long ago fails a trial again [slow]", function()
  local is_down = false
  local c <close> = apps
    .deployed(REPORTER)
    .start({ n = 3 }, { events = { "leader_ready" } }, function(c)
      c:allow_errors "the proxy is down"
      c:http_server("http://proxy.example/", function()
        return { status = is_down and 503 or 200 }
      end)
    end)
  c:run_for(1000)
  is_down = true
  local old = c:wait_leader().id
  local new = old % 3 + 1
  t.ok(c:transfer(new))
  c:run_for(500)
  is_down = false
  t.ok(c:transfer(old))
  c:run_for(125000)
  local config = { events = { "leader_ready" }, revision = 1 }
  t.ok(c:deploy("state_reporter", REPORTER, { config = config, trial_ms = 10000, wait = false }))
  c:run_for(6000)
  is_down = true
  t.ok(c:transfer(new))
  c:run_for(1500)
  t.eq(find_failing(c:node(new)), nil)
  c:run_for(15000)
  t.eq(t.ok(c:query("mk.apps", "list")).state_reporter.current.version, 1)
end, SIM)

t.it("a hook whose calls are not repeated is an error only if they keep failing", function()
  local c <close> = t.cluster { n = 1 }
  c:allow_errors "injected"
  c:start()
  local node = c:wait_leader()
  node:eval [[mk.on("my.event", function() error "injected" end) mk.emit "my.event"]]
  c:run_for(12000)
  t.eq(find_failing(node), nil)
  node:eval [[mk.emit "my.event"]]
  c:run_for(1500)
  t.match(find_failing(node).cause, "injected")
  c:run_for(125000)
  t.eq(find_failing(node), nil)
  node:eval [[mk.emit "my.event"]]
  c:run_for(1500)
  t.eq(find_failing(node), nil, "the earlier failures are forgotten")
end, SIM)
