-- The edges of the rules for map, on_output, prepare and follow. endings.lua has the rules
-- themselves.
local app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local PROGRAMS = {
  talk = { run_ms = 10, stdout = "text\n" },
  chatter = { run_ms = 10, stdout = ("line\n"):rep(40000) },
  server = { stdout = "ready\n" },
  stubborn = { ignores_stop = true },
  work = {},
}

local function check(name, source, expected, run_ms)
  t.it(name, function()
    local c <close> = app.start(source, PROGRAMS)
    c:run_for(run_ms or 500)
    t.eq(app.list_notes(c), expected)
  end, { timeout_ms = 300000 })
end

-- ---- map ----------------------------------------------------------------------------------------

check(
  "12,000 concurrent calls of map fit the limit of tasks [slow]",
  [[local list = {}
  for i = 1, 12000 do list[i] = i end
  note(#assert(mk.task.map(list, math.huge, function(i) mk.task.sleep(100) return i end)))]],
  { 12000 },
  2000
)

check(
  "map starts the next call as soon as any call has ended",
  [[mk.task.map({ 300, 10, 20, 30 }, 2.5, function(ms) mk.task.sleep(ms) note(ms) end)]],
  { 10, 20, 30, 300 }
)

check(
  "a lease that a call of map has granted is renewed until the map ends [slow]",
  [[mk.task.map({ "a", "b" }, 1, function(name)
    assert(mk.kv.set("leased/" .. name, true, { lease = assert(mk.lease.grant(1000)) }))
    if name == "b" then
      mk.task.sleep(3000)
      note(mk.kv.count "leased/")
    end
  end)
  mk.task.sleep(2000)
  note(mk.kv.count "leased/")]],
  { 2, 0 },
  6000
)

check(
  "a lock that a call of map has dropped expires while the map runs [slow]",
  [[mk.task.map({ 1, 2 }, 1, function(n)
    note(assert(mk.lock.acquire("l", { ttl_ms = 3000 })) and n)
  end)]],
  { 1, 2 },
  5000
)

check(
  "map starts no call after a deferred function has failed [slow]",
  [[note(select(2, pcall(mk.task.map, { 1, 2 }, 1, function(n)
    note(n)
    mk.task.defer(function() error("still down", 0) end)
  end)))]],
  { 1, "still down" }
)

check(
  "map also stops if the deferred function of a canceled call fails [slow]",
  [[note(select(2, pcall(mk.task.map, { 1, 2 }, 1, function(n)
    note(n)
    mk.task.defer(function() error("still down", 0) end)
    mk.task.current():cancel "watchdog"
    idle()
  end)))]],
  { 1, "still down" }
)

check(
  "map continues after it has killed a canceled call, unless that skips a deferred function [slow]",
  [[for _, cleanup in ipairs { false, idle } do
    local ok, _, err = pcall(mk.task.map, { "stubborn", "talk" }, 1, function(program)
      local call = mk.task.current()
      local _ <close> = mk.timer.after(100, function() call:cancel "watchdog" end)
      if cleanup then mk.task.defer(cleanup) end
      note(program)
      return mk.exec.run { program }
    end)
    note(ok and err.code)
  end]],
  { "stubborn", "talk", "canceled", "stubborn", false },
  15000
)

check(
  "map ranks 30,000 errors within the CPU budget [slow]",
  [[local list = {}
  for i = 1, 30000 do list[i] = i end
  mk.task.spawn(function() note((select(2, mk.task.map(list, 4, function(i) return nil, i end)))) end)]],
  { 1 },
  5000
)

check(
  "a call of map cannot wait for a lock that an earlier call has returned [slow]",
  [[mk.task.sleep(200)
  local ok, err = pcall(mk.task.map, { "a", "a" }, 1, function(name) return mk.lock.acquire(name) end)
  note { ok, tostring(err):match "not reentrant" }]],
  { { false, "not reentrant" } }
)

check(
  "the calls of a map count as part of the main chunk until one of them waits [slow]",
  [[mk.task.map({ 1, 2, 3 }, 1, function(n)
    note(require("moonkeeper.core").starts_with_node())
    if n == 2 then mk.task.sleep(1) end
  end)]],
  { true, true, false }
)

check(
  "a lock that a call of map returns is kept, but does not cover later calls [slow]",
  [[mk.task.sleep(200)
  local locks = assert(mk.task.map({ "a", "b" }, 1, function(name)
    note(#require("moonkeeper.api.lease.holds").list())
    mk.task.sleep(name == "b" and 30000 or 0)
    return mk.lock.acquire(name)
  end))
  note { locks[1]:is_valid(), locks[2]:is_valid() }]],
  { 0, 0, { true, true } },
  31000
)

-- ---- on_output ----------------------------------------------------------------------------------

check(
  "run raises the first error of on_output, which still receives all output [slow]",
  [[local bytes = 0
  local function on_output(data) bytes = bytes + #data error(bytes == #data and "first" or "later", 0) end
  note(select(2, pcall(mk.exec.run, { "chatter" }, { on_output = on_output })))
  note(bytes)]],
  { "first", 200000 }
)

check(
  "a caller can handle any failure of on_output [slow]",
  [[for _, on_output in ipairs {
    function() return nil, "returned" end,
    function() mk.task.defer(function() error("deferred", 0) end) end,
    function() mk.task.current():cancel "watchdog" idle() end,
  } do
    note(mk.task.scope(function()
      local _, err = pcall(mk.exec.run, { "chatter" }, { on_output = on_output })
      return err.message or err
    end))
  end]],
  { "returned", "deferred", "watchdog" }
)

check(
  "wait returns the error of an on_output that read_line has called [slow]",
  [[local function store() error("full", 0) end
  local process = mk.exec.spawn({ "talk" }, { stdout = "capture", on_output = store })
  note(process:read_line())
  note(select(2, process:wait()))]],
  { "text", "full" }
)

check(
  "tail and wait do not wait for the on_output that calls them [slow]",
  [[local process
  process = mk.exec.spawn({ "talk" }, { tail_bytes = 100, on_output = function()
    note(process:wait().code)
    note(process:tail())
    note(mk.task.with_timeout(100, process.tail, process))
  end })]],
  { 0, "text\n", "text\n" }
)

check(
  "wait returns the status if on_output outlasts its time limit [slow]",
  [[note(mk.exec.spawn({ "talk" }, { on_output = idle }):wait(100).code)]],
  { 0 }
)

check(
  "tasks that wait on the same line at the same time all get the error of on_output",
  [[local process = mk.exec.spawn({ "talk" }, { on_output = function() error("full", 0) end })
  mk.task.map({ 1, 2 }, 2, function() note(select(2, process:wait(100))) end)]],
  { "full", "full" }
)

check(
  "wait returns an error of on_output once, and raises it if a wait with a time limit is repeated",
  [[local process = mk.exec.spawn({ "talk" }, { on_output = function() error("full", 0) end })
  note(select(2, process:wait(1)).code)
  local function poll() note(select(2, process:wait(100))) end
  poll()
  note { pcall(poll) }
  note(select(2, process:wait()))]],
  { "timeout", "full", { false, "full" }, "full" }
)

check(
  "wait does not spend the time of a deferred function on on_output [slow]",
  [[note(mk.task.scope(function()
    local function store() mk.task.sleep(7000) note "stored" end
    local process = mk.exec.spawn({ "server" }, { on_output = store })
    mk.task.defer(function() process:kill "TERM" process:wait() end)
    mk.task.sleep(100)
    return "done"
  end))]],
  { "stored", "done" },
  8000
)

check(
  "on_output has one minute after its program was killed [slow]",
  [[note(select(2, pcall(mk.task.scope, function()
    local process = mk.exec.spawn({ "server" }, { on_output = idle })
    mk.task.sleep(100)
    process:kill()
    process:wait(100)
  end)).code)]],
  { "timeout" },
  61000
)

check(
  "the output is read to its end after on_output has been canceled [slow]",
  [[local process
  mk.task.with_timeout(5, function()
    process = mk.exec.spawn({ "chatter" }, { quiet = true, tail_bytes = 200000, on_output = idle })
    idle()
  end)
  note { #process:tail(), process:wait().signal }]],
  { { 200000, "TERM" } }
)

check(
  "the deferred function of a canceled task can use on_output [slow]",
  [[mk.task.with_timeout(5, function()
    mk.task.defer(function() note(mk.exec.run({ "talk" }, { on_output = note }).stdout) end)
    idle()
  end)]],
  { "text\n", "text\n" }
)

check(
  "on_output is canceled while its task runs a deferred function [slow]",
  [[local _ <close> = mk.task.spawn(function()
    mk.exec.spawn({ "server" }, { on_output = function() mk.task.sleep(200) note "continued" end })
    mk.task.defer(function() mk.task.sleep(300) note "deferred" end)
  end)
  mk.task.sleep(100)]],
  { "deferred" }
)

check(
  "a call does not succeed if a timeout in its cleanup has cut on_output short [slow]",
  [[for _, on_output in ipairs { idle, type } do
    local result, err = mk.task.with_timeout(100, function()
      mk.exec.spawn({ "server" }, { on_output = on_output })
      mk.task.defer(function() mk.task.sleep(200) end)
      return "done"
    end)
    note(result or err.code)
  end]],
  { "timeout", "done" }
)

check(
  "a timeout in the cleanup of a call does not hide an error of on_output [slow]",
  [[note(select(2, pcall(mk.task.with_timeout, 100, function()
    mk.exec.spawn({ "talk" }, { on_output = function() error("full", 0) end })
    mk.task.defer(function() mk.task.sleep(200) end)
  end)))]],
  { "full" }
)

check(
  "run has no time limit for on_output if the program has exited by itself [slow]",
  [[note(mk.exec.run({ "talk" }, { on_output = function() mk.task.sleep(70000) end }).code)]],
  { 0 },
  71000
)

check(
  "run gives on_output one minute after timeout_ms [slow]",
  [[note(select(2, pcall(mk.exec.run, { "server" }, { timeout_ms = 100, on_output = idle })).code)]],
  { "timeout" },
  61000
)

t.it(
  "on_output has no time limit if the program has exited by itself, but status warns [slow]",
  function()
    local source = [[mk.task.scope(function()
      mk.exec.spawn({ "talk" }, { on_output = function() mk.task.sleep(70000) note "stored" end })
      mk.task.sleep(100)
    end)]]
    local c <close> = app.start(source, PROGRAMS)
    c:run_for(65000)
    t.match(t.ok(app.find_problem(c, "app_report")).cause, "on_output at app:2")
    c:run_for(7000)
    t.eq({ app.list_notes(c), app.find_problem(c, "app_report") }, { { "stored" } })
  end,
  { timeout_ms = 100000 }
)

t.it("a task that is killed while it captures output is reported once [slow]", function()
  local source = [[mk.task.spawn(mk.task.defer, function() mk.exec.run { "stubborn" } end)]]
  local c <close> = app.start(source, PROGRAMS)
  c:run_for(7000)
  t.eq(#c:events { name = "error" }, 1)
end)

-- ---- prepare ------------------------------------------------------------------------------------

check(
  "a failed prepare removes its hooks [slow]",
  [[local calls = 0
  mk.singleton("s", function() mk.emit "my.event" end, { check = mk.info, prepare = function()
    calls = calls + 1
    local call = calls
    mk.on("my.event", function() note(call) end)
    assert(call == 2)
  end })]],
  { 2 },
  2000
)

check(
  "prepare is repeated after it has canceled its own task [slow]",
  [[local calls = 0
  mk.singleton("s", function() note(calls) end, { check = mk.info, prepare = function()
    calls = calls + 1
    if calls == 1 then mk.task.current():cancel() idle() end
  end })]],
  { 2 },
  5000
)

t.it(
  "what prepare has started survives an error in its timer, and ends with the app [slow]",
  function()
    local source = [[mk.singleton("s", idle, { check = mk.info, prepare = function()
    mk.exec.spawn { "work" }
    mk.timer.after(10, error)
    mk.on("shutdown", function() mk.exec.run { "talk" } end)
  end })]]
    local c <close> = app.start(source, PROGRAMS)
    t.eq(c:programs("work")[1].ended_ms, nil)
    c:stop(1)
    t.ok(c:programs("work")[1].ended_ms)
    t.eq(c:programs("talk")[1].code, 0, "the shutdown hook has run")
  end
)

-- ---- follow -------------------------------------------------------------------------------------

for body, warns in pairs {
  ["mk.task.defer(function() end)"] = true,
  ["mk.task.defer(function() end) error 'broken'"] = true,
  ["if not name then mk.task.defer(os.time) mk.task.defer(os.time) end"] = false,
  ["mk.task.scope(mk.task.defer, function() end)"] = false,
  ["mk.exec.run { 'talk' }"] = false,
} do
  t.it(("follow %s about %s [slow]"):format(warns and "warns" or "does not warn", body), function()
    local source = [[local task = mk.task.spawn(mk.kv.follow, "in/", function(name) %s end)
      mk.timer.after(2000, function() task:cancel() end)]]
    local c <close> = app.start(source:format(body), PROGRAMS)
    t.ok(c:propose("kv", "set", { key = "in/1", value = true }))
    c:run_for(500)
    local problem = app.find_problem(c, "app_report")
    t.eq(problem ~= nil, warns)
    t.ok(not problem or problem.cause:find "app:1" and problem.remedy:find "mk.task.scope")
    c:run_for(2000)
    t.eq(app.find_problem(c, "app_report"), nil)
  end)
end
