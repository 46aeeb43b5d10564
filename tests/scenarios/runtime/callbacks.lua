-- What an error and a hang mean in each function that the stable API accepts. The rule:
--
--   A function that keeps something up to date is called again after an error. If it keeps failing
--   for 10 s, that is an error in `status`, with its line, until it succeeds.
--
-- To return nil or false and an error is the same as to raise the error. endings.lua continues this
-- table with what a function leaves behind.
local core = require "moonkeeper.core"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local SCRIPT = "tests/scenarios/scripts/callback.lua"

-- Returns the codes of the problems that are more than warnings, and their causes.
local function errors(c)
  local codes, causes = {}, {}
  for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
    if problem.severity ~= "warning" then
      codes[#codes + 1], causes[#causes + 1] = problem.code, problem.cause
    end
  end
  return table.concat(codes, " "), table.concat(causes, "\n")
end

local function set(c, key, value)
  t.ok(c:propose("kv", "set", { key = key, value = value }))
end

local function start()
  local c = t.cluster { n = 1, snapshot = { keep_entries = 0, hold_bytes = 0 } }
  c:allow_errors()
  c:program("echo", { stdout = "text\n", run_ms = 10, code = 0 })
  c:start()
  c:wait_leader()
  return c
end

-- ---- every function -----------------------------------------------------------------------------

local function write(c)
  set(c, "k", 1)
end
local function request(c)
  core.spawn(function()
    c:node(1):http("GET", "/x")
  end)
end
local function command(c)
  core.spawn(function()
    c:node(1):call("app", "x")
  end)
end
local function drain(c)
  c:drain(1, 100)
end
local function remove(c)
  t.ok(c:remove_app "app")
end

local function change(c, config)
  config.list = { { name = "a", nodes = { "n1" } } }
  t.ok(c:deploy("app", SCRIPT, { config = config, trial_ms = 0, wait = false }))
end

-- Each row has a parameter or option, its use in SCRIPT, and the outcomes of an error and of a
-- hang: whether the function is called again, the errors in `status`, and the state of an
-- unsuccessful deployment. `trigger` causes the call. The use follows the deployment, unless it
-- `is_early`. A returned error has the outcome of a raised one, unless the row has another in
-- `returned`.
local TABLE = {
  {
    "mk.on fn",
    "mk.on('leader_elected', fn, { replay = true })",
    "again hook_failing",
    "again hook_failing",
  },
  {
    "mk.HookOptions on_gap",
    "mk.on('commit', function() end, { on_gap = fn, from_index = 1 })",
    "again hook_failing",
    "again hook_failing",
    is_compacted = true,
  },
  { "mk.kv.follow fn", "mk.kv.follow('k', fn)", "again hook_failing", "once hook_failing" },
  { "mk.health.monitor check", "mk.health.monitor(fn)", "again hook_failing", "once hook_failing" },
  { "mk.timer.every fn", "mk.timer.every(500, fn)", "again hook_failing", "once" },
  {
    "mk.kv.subscribe fn",
    "mk.kv.subscribe('s', 'k', fn)",
    "again hook_failing",
    "once subscription_lag",
    trigger = write,
  },
  {
    "mk.while_leader fn",
    "mk.while_leader('w', fn)",
    "again leader_work_failed",
    "once",
  },
  {
    "mk.singleton fn",
    "mk.singleton('s', fn)",
    "again app_report",
    "once",
  },
  {
    "mk.SingletonOptions check",
    "mk.singleton('s', idle, { check = function() local _, e = fn() return not e or nil, e end })",
    "again app_report",
    "again app_report",
    cause = "broken", -- A check returns the reason for its result.
  },
  {
    "mk.SingletonOptions prepare",
    "mk.singleton('s', idle, { prepare = fn, check = mk.info })",
    "again app_report",
    "once app_report",
  },

  -- The caller receives the error. Here, it is a task that does not catch it.
  { "mk.task.scope fn", "spawn(mk.task.scope, fn)", "once task_died", "once", returned = "once" },
  {
    "mk.task.with_timeout fn",
    "spawn(mk.task.with_timeout, 100, fn)",
    "once task_died",
    "once",
    returned = "once",
  },
  {
    "mk.task.map fn",
    "spawn(mk.task.map, { 1 }, 1, fn)",
    "once task_died",
    "once",
    returned = "once",
  },
  { "mk.task.try fn", "spawn(mk.task.try, fn)", "once", "once" },
  {
    "mk.lock.with fn",
    "spawn(mk.lock.with, 'l', {}, fn)",
    "once task_died",
    "once",
    returned = "once",
  },
  {
    "mk.TaskEvent:wait_until condition",
    "spawn(function() mk.task.event():wait_until(fn) end)",
    "once task_died",
    "once",
    returned = "once",
  },

  -- A client or an operator receives the error.
  { "mk.http.route fn", "mk.http.route('GET', '/x', fn)", "once", "once", trigger = request },
  {
    "mk.RouteResponse body",
    "mk.http.route('GET', '/x', function() return { body = fn } end)",
    "once",
    "once",
    trigger = request,
  },
  {
    "mk.cluster.handle fn",
    "mk.cluster.handle('x', fn) spawn(mk.cluster.call, 'n1', 'x')",
    "once",
    "once",
  },
  { "mk.command fn", "mk.command('x', fn, { help = 'Fail' })", "once", "once", trigger = command },
  { "mk.on_drain fn", "mk.on_drain(fn)", "again", "once", trigger = drain },
  {
    "mk.Queue:define definition",
    "q = mk.queue 'q' q:define('k', fn) spawn(q.submit, q, 'k')",
    "once",
    "once",
  },
  {
    "mk.Queue:define kind",
    "q = mk.queue 'q' q:define { k = fn } spawn(q.submit, q, 'k')",
    "once",
    "once",
  },

  -- The deployment receives the error.
  {
    "mk.ConfigRule check",
    "mk.config.declare { use = { type = 'string', check = fn }, "
      .. "returned = { type = 'string' }, "
      .. "has_bug = { type = 'boolean' }, hangs = { type = 'boolean' }, "
      .. "is_early = { type = 'boolean' }, list = { type = 'table' } }",
    "once rejected",
    "once",
    is_early = true,
  },
  {
    "mk.health.on_trial_end fn",
    "mk.health.on_trial_end(fn)",
    "once rejected",
    "again pending",
    trial_ms = 500,
  },
  { "mk.on_reload fn", "mk.on_reload(fn)", "once", "once", trigger = change },
  {
    "mk.config.on_change fn",
    "mk.config.on_change(fn)",
    "once rejected",
    "once",
    trigger = change,
  },
  { "mk.ReconcileActions check", "reconcile 'check'", "once rejected", "once", trigger = change },
  {
    "mk.ReconcileActions start",
    "reconcile 'start'",
    "again rejected",
    "once",
    trigger = change,
  }, -- The second call restores the previous entry.
  { "mk.ReconcileActions stop", "reconcile 'stop'", "once rejected", "once", trigger = change },
  { "mk.ReconcileActions update", "reconcile 'update'", "once rejected", "once", trigger = change },
  { "mk.ReconcileActions place", "reconcile 'place'", "once rejected", "once", trigger = change },

  -- These run once.
  { "mk.SingletonOptions rank", "mk.singleton('s', idle, { rank = fn })", "once", "once" },
  { "mk.task.spawn fn", "spawn(fn)", "once task_died", "once", returned = "once" },
  {
    "mk.task.spawn_daemon fn",
    "mk.task.spawn_daemon(fn)",
    "once task_died",
    "once",
    returned = "once",
  },
  {
    "mk.task.defer fn",
    "spawn(mk.task.defer, fn)",
    "once task_died",
    "once task_died",
    returned = "once",
  },
  { "mk.timer.after fn", "mk.timer.after(100, fn)", "once", "once" },
  { "mk.on_remove fn", "mk.on_remove(fn)", "once", "once", trigger = remove },
  {
    "mk.ExecOptions on_output",
    "spawn(mk.exec.run, { 'echo' }, { on_output = fn })",
    "once task_died",
    "once",
  },
}

local function list_declared()
  local function read(path)
    return (t.ok(core.request("read_source", path)))
  end
  local environment = {
    io = {
      lines = function(path)
        return read(path):gmatch "[^\n]+"
      end,
    },
  }
  local parse = t.ok(
    load(
      read "tests/types/declarations.lua",
      "=declarations",
      "t",
      setmetatable(environment, { __index = _G })
    )
  )
  local classes, aliases = parse "lua/moonkeeper/meta/moonkeeper.lua"
  local found = {}
  local function search(name, union)
    for _, part in ipairs(union) do
      if part.name == "function" then
        found[name] = true
      end
      search(name, part.value or aliases[part.name] or {})
      for field, inner in pairs(part.fields or {}) do
        search(name .. " " .. field, inner)
      end
    end
  end
  for name, class in pairs(classes) do
    search(name, { { fields = class.fields } })
    for _, fn in pairs(class.functions) do
      search(fn.name, { { fields = fn.parameters } })
    end
  end
  return found
end

t.it("the table has every parameter and option that takes a function", function()
  local listed = {}
  for _, row in ipairs(TABLE) do
    listed[row[1]] = true
  end
  t.eq(listed, list_declared())
end)

-- Causes a call of the row's function. `fault` has the settings `hangs`, `has_bug` and `returned`
-- of SCRIPT.
local function start_row(row, fault)
  local c = start()
  if row.is_compacted then
    write(c)
    t.ok(c:node(1):eval [[require("moonkeeper.core").request "snapshot"]])
  end
  local config = {
    use = row[2],
    hangs = fault.hangs,
    has_bug = fault.has_bug,
    returned = fault.returned,
    list = { { name = "a" } },
    is_early = row.is_early,
  }
  t.ok(c:deploy("app", SCRIPT, { config = config, trial_ms = row.trial_ms or 0, wait = false }))
  c:run_for(1000)
  if row.trigger then
    row.trigger(c, config)
  end
  return c
end

local function check_row(row, fault, expected)
  local c <close> = start_row(row, fault)
  c:run_for(7000)
  local early = errors(c)
  c:run_for(fault.hangs and 90000 or 6000)
  local calls, codes, causes = #c:events { name = "my.call" }, errors(c)
  t.gt(calls, 0)
  local reports = mk.json.encode { t.ok(c:node(1):status()).problems, c:events { name = "error" } }
  t.eq(reports:match "table: 0x%x+", nil)
  local outcome = { calls > 1 and "again" or "once", codes ~= "" and codes or nil }
  if (t.ok(c:query("mk.apps", "list")).app or {}).rollout then
    outcome[#outcome + 1] = "pending"
  elseif row.trigger ~= remove and not c:wait_rollout "app" then
    outcome[#outcome + 1] = "rejected"
  end
  t.eq(table.concat(outcome, " "), expected)
  -- The node derives subscription_lag from the backlog, so that error has no line of the script.
  if codes == "" or codes == "task_died" or codes == "subscription_lag" then
    return
  end
  if codes ~= "app_report" then
    t.eq(early, "") -- A singleton without a usable node is reported sooner.
  end
  if fault.returned then
    -- The function has ended, so this is the line of its use.
    t.match(causes, row.cause or "broken.*use:1")
  elseif not fault.hangs then
    t.match(causes, "broken.*callback.lua:9")
  end
  c:node(1):call("app", "repair")
  c:run_until(function()
    c:run_for(100) -- Frequent queries would dominate the run time.
    return errors(c) == ""
  end, 40000, "the end of the error")
end

for _, row in ipairs(TABLE) do
  t.it(row[1] .. " raises an error [slow]", function()
    check_row(row, {}, row[3])
  end)
  t.it(row[1] .. " returns an error [slow]", function()
    check_row(row, { returned = "io" }, row.returned or row[3])
  end)
  t.it(row[1] .. " hangs [slow]", function()
    check_row(row, { hangs = true }, row[4])
  end, { timeout_ms = 200000 })
  t.it(row[1] .. " has a bug that a scenario sees, unless the script catches it [slow]", function()
    local c <close> = start_row(row, { has_bug = true })
    c:run_for(3000)
    local seen = {}
    for i, name in ipairs { "error", "callback_failed" } do
      seen[i] = t.ok(core.request("cluster_events", c.number, { name = name }))
    end
    local is_seen = mk.json.encode(seen):find "attempt to index a nil value" ~= nil
    t.eq(is_seen, row[1] ~= "mk.task.try fn")
  end)
end

-- ---- details ------------------------------------------------------------------------------------

local function eval(c, source)
  return (c:node(1):eval(source))
end

local function deploy(c, use, trial_ms)
  return c:deploy("app", SCRIPT, { config = { use = use }, trial_ms = trial_ms or 0 })
end

for name, use in pairs {
  ["a hook"] = "mk.on('leader_elected', fn, { replay = true })",
  ["a one-shot timer"] = "mk.timer.after(1, fn)",
  on_output = "mk.exec.run({ 'echo' }, { on_output = fn })",
} do
  t.it(name .. " fails a trial by returning an error, except a lost race [slow]", function()
    local c <close> = start()
    for code, passes in pairs { conflict = true, exists = true, io = false } do
      local version =
        c:deploy("app", SCRIPT, { config = { use = use, returned = code }, trial_ms = 1000 })
      t.eq(version ~= nil, passes, code)
    end
  end)
end

t.it("only nil or false followed by an error is a failure [slow]", function()
  local c <close> = start()
  for _, results in ipairs { "nil", "nil, nil", "false", "false, 'a'", "1, 'b'", "nil, 'c'" } do
    eval(c, ("hook = mk.on('my.event', function() return %s end)"):format(results))
  end
  eval(c, "mk.emit 'my.event'")
  c:run_for(100)
  local reported = c:events { name = "error" }
  t.eq(#reported, 2)
  t.match(reported[1].message, "^a")
  t.match(reported[2].message, "^c")
end)

t.it("a subscription that returns the results of pcall is called again [slow]", function()
  local c <close> = start()
  t.ok(deploy(c, "mk.kv.subscribe('s', 'k', function() return mk.task.try(fn) end)"))
  c:run_for(1000)
  write(c)
  c:run_for(12000)
  t.eq({ errors(c), t.ok(c:node(1):status()).subscriptions[1].lag }, { "hook_failing", 1 })
end)

t.it("a retry within mk.task.map keeps the batch without an error [slow]", function()
  local c <close> = start()
  local handler = "function() return mk.task.map({ 'down' }, 1, mk.kv.retry) end"
  t.ok(deploy(c, ("mk.kv.subscribe('s', 'k', %s)"):format(handler)))
  c:run_for(1000)
  write(c)
  c:run_for(12000)
  t.eq({ errors(c), t.ok(c:node(1):status()).subscriptions[1].lag }, { "", 1 })
end)

for name, registration in pairs {
  ["a commit hook"] = "mk.on('commit', fn, { cmd = 'set' })",
  follow = "mk.kv.follow('k', fn)",
} do
  t.it(name .. " that asks for a retry has failed [slow]", function()
    local c <close> = start()
    t.ok(deploy(c, "local function fn() return mk.kv.retry 'down' end " .. registration))
    c:run_for(1000)
    write(c)
    c:run_for(12000)
    t.eq(errors(c), "hook_failing")
  end)
end

t.it("a queued function that asks for a retry has failed [slow]", function()
  local c <close> = start()
  t.ok(deploy(c, "mk.queue('q'):define('job', function() return mk.kv.retry 'down' end)"))
  c:run_for(1000)
  local id = t.ok(c:propose("mk.jobs", "submit", { queue = "q", kind = "job" })).id
  c:run_for(1000)
  t.eq(c:node(1):eval("mk.queue('q'):get(...).state", id), "failed")
end)

t.it("the check of a setting accepts it by returning false and a second value [slow]", function()
  local c <close> = start()
  local use = [[mk.config.declare {
    use = { type = "string", check = function() return false, "text" end },
    is_early = { type = "boolean" },
  }]]
  t.ok(c:deploy("app", SCRIPT, { config = { use = use, is_early = true }, trial_ms = 0 }))
end)

for _, start_work in ipairs { "mk.singleton", "mk.while_leader" } do
  t.it(start_work .. " warns for the rest of a tenure that a lost race has ended [slow]", function()
    local c <close> = t.cluster { n = 2 }
    c:start()
    local function list_problems(node)
      return t.ok(c:node(node):status()).problems
    end
    local config = { use = start_work .. "('w', fn)", returned = "conflict" }
    t.ok(c:deploy("app", SCRIPT, { config = config, trial_ms = 0 }))
    c:run_for(5000)
    local holder = c:events({ name = "my.call" })[1].node
    local problems = list_problems(holder)
    t.eq({ #problems, problems[1].severity }, { 1, "warning" })
    t.match(problems[1].cause, " w has ended with the error conflict")

    c:drain(holder, 0)
    c:run_for(2000)
    t.eq(mk.json.encode(list_problems(holder)):match "conflict", nil)
  end)
end

t.it("a drain waits for a function that returns an error [slow]", function()
  local c <close> = start()
  t.ok(
    c:deploy("app", SCRIPT, { config = { use = "mk.on_drain(fn)", returned = "io" }, trial_ms = 0 })
  )
  c:run_for(1000)
  drain(c)
  c:run_for(1000)
  t.match(mk.json.encode(t.ok(c:node(1):status())), "its drain function failed: io: broken")
end)

t.it("a singleton's error has the line of the task that has failed [slow]", function()
  local c <close> = start()
  t.ok(deploy(c, "mk.singleton('s', function() spawn(fn) idle() end)"))
  c:run_for(14000)
  t.match(select(2, errors(c)), "broken.*callback.lua:9")
end)

t.it("a singleton's error has the message of a task of its check [slow]", function()
  local c <close> = start()
  t.ok(deploy(c, "mk.singleton('s', idle, { check = function() spawn(fn) idle() end })"))
  c:run_for(7000)
  t.match(select(2, errors(c)), "raised an error: broken")
end)

t.it("prepare has the backoff of hooks [slow]", function()
  local c <close> = start()
  t.ok(deploy(c, "mk.singleton('s', idle, { prepare = fn, check = mk.info })"))
  c:run_for(5000)
  t.eq(#c:events { name = "my.call" }, 6)
end)

for name, use in pairs {
  ["a timer"] = "mk.timer.every(100, once)",
  ["a monitor"] = "mk.health.monitor(once)",
  ["mk.kv.follow"] = "mk.kv.follow('k', once)",
  on_output = "mk.task.try(mk.exec.run, { 'echo' }, { on_output = once })",
} do
  t.it(
    ("a single failure of %s fails a trial, and is otherwise a warning [slow]"):format(name),
    function()
      local c <close> = start()
      local source = "local function once() if not is_done then is_done = true fn() end end " .. use
      t.match(tostring(select(2, deploy(c, source, 2000))), "broken.*callback.lua:9")
      t.ok(deploy(c, source))
      c:run_for(12000)
      local problems = t.ok(c:node(1):status()).problems
      t.eq({ #problems, problems[1].severity, #c:events { name = "error" } }, { 1, "warning", 2 })
      t.match(problems[1].cause, "broken.*callback.lua:9")
    end
  )
end

t.describe("mk.kv.follow [slow]", function()
  -- The calls for the names in `broken` fail. `applied` lists the others.
  local FOLLOW = [[
    broken, applied, calls = { a = true }, {}, 0
    follower = mk.task.spawn(mk.kv.follow, "p/", function(name, value)
      if not name then return end
      calls = calls + 1
      assert(not broken[name] and not broken.all, name .. " is broken")
      applied[#applied + 1] = name .. "=" .. tostring(value)
    end)]]

  t.it("repeats a call if one of its own tasks fails", function()
    local c <close> = start()
    eval(
      c,
      [[
      calls = {}
      local function fail(ms) mk.task.sleep(ms) error "broken" end
      mk.task.spawn(mk.kv.follow, "p/", function(name)
        calls[#calls + 1] = name
        if name == "background" then mk.task.spawn(fail, 500) end
        if name == "bystander" then mk.task.sleep(1000) end
        if name == "handled" then mk.task.spawn(fail, 0):join() end
        if name == "uncaught" and #calls == 4 then mk.task.spawn(fail, 0):wait() end
      end)]]
    )
    for _, name in ipairs { "background", "bystander", "handled", "uncaught" } do
      set(c, "p/" .. name, 1)
    end
    c:run_for(3000)
    t.eq(eval(c, "table.concat(calls, ' ')"), "background bystander handled uncaught uncaught")
  end)

  t.it("repeats a key with backoff and its latest value, while others pass it", function()
    local c <close> = start()
    eval(c, FOLLOW)
    set(c, "p/a", 1)
    c:run_for(5000)
    t.eq(eval(c, "calls"), 6)
    eval(c, "broken.c = true")
    set(c, "p/c", 1)
    c:run_for(500)
    t.eq(eval(c, "calls"), 6 + 3, "each key has its own backoff")
    set(c, "p/a", 2)
    set(c, "p/b", 1)
    c:run_for(6000)
    t.eq({ eval(c, "applied"), (errors(c)) }, { { "b=1" }, "hook_failing" })
    eval(c, "broken = {}")
    c:run_for(25000)
    t.eq({ eval(c, "applied"), (errors(c)) }, { { "b=1", "a=2", "c=1" }, "" })
  end)

  t.it("reports an error with several lines on one line", function()
    local c <close> = start()
    eval(
      c,
      [[follower = mk.task.spawn(mk.kv.follow, "p/", function() error("one\r\n  two\n") end)]]
    )
    c:run_for(11000)
    t.match(select(2, errors(c)), "^[^\n]*keeps failing: [^\n]*one two[^\n]*$")
  end)

  t.it("repeats a deletion, but no call that a success has superseded", function()
    local c <close> = start()
    eval(c, FOLLOW .. " broken.b = true")
    set(c, "p/a", 1)
    set(c, "p/b", 1)
    t.ok(c:propose("kv", "delete", { key = "p/a" }))
    c:run_for(4000)
    eval(c, "broken = {}")
    set(c, "p/b", 2)
    c:run_for(12000)
    t.eq(eval(c, "applied"), { "b=2", "a=nil" })
  end)

  t.it("reports an error until the last key succeeds or the call ends", function()
    local c <close> = start()
    eval(c, FOLLOW .. " broken.b = true")
    set(c, "p/a", 1)
    set(c, "p/b", 1)
    c:run_for(11000)
    eval(c, "broken.a = nil")
    c:run_for(3000)
    t.match(select(2, errors(c)), 'keeps failing for "b": .*b is broken')
    eval(c, "follower:cancel()")
    c:run_for(1000)
    t.eq(errors(c), "")
  end)

  t.it("is an error once the CPU limit has killed its task", function()
    local c <close> = start()
    t.ok(deploy(c, "spawn(mk.kv.follow, 'k', function() while true do end end)"))
    c:run_for(15000)
    t.match(select(2, errors(c)), "has died: .*CPU time limit")
  end)

  t.it("catches up on many failed keys", function()
    local c <close> = start()
    eval(c, [[for i = 1, 500 do mk.task.spawn(mk.kv.set, "p/" .. i, i) end]])
    eval(c, FOLLOW .. " broken.all = true")
    c:run_for(1000)
    eval(c, "broken = {}")
    c:run_for(2000)
    t.eq(eval(c, "#applied"), 500)
  end)
end)

t.describe("a repeating timer [slow]", function()
  -- Each call fails after the next of these times, and the call after the last one runs forever.
  -- Returns the first and the last second with an error.
  local function observe(durations_ms)
    local c <close> = start()
    c:node(1):eval(
      [[
      local durations_ms = ...
      mk.timer.every(100, function()
        mk.task.sleep(table.remove(durations_ms, 1) or math.huge)
        error "broken"
      end)]],
      durations_ms
    )
    local first, last
    for second = 1, 55 do
      c:run_for(1000)
      if errors(c) ~= "" then
        first, last = first or second, second
      end
    end
    return { first, last }
  end

  t.it("is no error after one failure, however slow", function()
    t.eq(observe { 15000 }, {})
  end)
  t.it("is no error after a short outage", function()
    t.eq(observe { 1000, 1000, 1000 }, {})
  end)
  t.it("forgets a failure once a call has lasted", function()
    t.eq(observe { 1000, 12000 }, {})
  end)
  t.it("is an error until a call has run 10 s longer than the last failed one", function()
    t.eq(observe { 12000, 12000 }, { 25, 46 })
  end)
end)

t.it("mk.exec.run raises an error of on_output, which is also reported [slow]", function()
  local c <close> = start()
  t.match(eval(c, [[select(2, pcall(mk.exec.run, { "echo" }, { on_output = error }))]]), "text\n$")
  t.eq(#c:events { name = "error" }, 1)
end)
