-- The second table of callbacks.lua: each class of caller, crossed with what its function leaves
-- behind and with how the call ends. "How a call ends" in lua/reference/tasks.md states the rules.
--
-- The outcome of a case has two parts. The leftover has "finished", was "stopped" or "repeats". The
-- call has "succeeded", has "failed", or is still "open". One cluster runs the cases of all
-- leftovers.
--
-- The last table has the rules that take more than one call, or more than one task, to observe.
local app = require "lib.source_app"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local SCRIPT = "tests/scenarios/scripts/ending.lua"
local WORK_MS = 6000 -- exceeds the time limit of deferred functions
local HOUR_MS = 3600000

-- ---- observation --------------------------------------------------------------------------------

local function list_payloads(c, name, case)
  local payloads = {}
  for _, event in ipairs(c:events { name = name }) do
    if event.payload.case == case then
      table.insert(payloads, event.payload)
    end
  end
  return payloads
end

local function judge_block(c, case)
  local result = list_payloads(c, "my.result", case)[1]
  if not result then
    return "open"
  end
  return result.is_ok and "succeeded" or "failed"
end

local function judge_delivery(c, case)
  local second = list_payloads(c, "my.delivery", case)[2]
  if not second then
    return "open"
  end
  return second.key == "in/2" and "succeeded" or "failed"
end

local function judge_run(c, case)
  local run = t.ok(c:node(1):eval('return mk.queue("q"):find(..., "first")', case))
  if run.attempt == 1 and run.state == "running" then
    return "open"
  end
  return run.attempt == 1 and run.state == "done" and "succeeded" or "failed"
end

local function judge_leftover(c, case)
  local runs = {}
  for _, run in ipairs(c:programs "work") do
    if run.arguments == case then
      table.insert(runs, run)
    end
  end
  if #runs > 1 then
    return "repeats"
  end
  return runs[1] and runs[1].code == 0 and "finished" or "stopped"
end

-- ---- the table ----------------------------------------------------------------------------------

-- judge        Returns the outcome of the call. Without it, only the leftover is examined.
-- timers       "awaited" if the call waits for all of its timers, and "stopped" if it stops the
--              repeating ones. Otherwise, they belong to the app.
-- ends_hooks   A hook that the function has registered runs no program after the call.
-- stops_on     The returned errors that cancel the children: "any", or "failure" for all but a
--              conflict.
-- tolerates    The classes of returned errors that count as a success.
-- fails_on     The classes of returned errors that are treated like a raised one.
-- is_lasting   The function's task outlives the call, so its programs run on and nothing deferred
--              runs. "success" if that holds only for a call that has succeeded.
-- is_detached  The function's tasks belong to another task, so the call neither awaits nor cancels
--              them.
-- limits       The interruptions that apply in addition to a deployment and a shutdown.
local ANY_CONFLICT = { conflict = true, duplicate = true }
local CALLERS = {
  ["commit hook"] = {
    judge = judge_delivery,
    tolerates = ANY_CONFLICT,
    stops_on = "failure",
    limits = { "timeout" },
  },
  subscription = {
    judge = judge_delivery,
    tolerates = { duplicate = true },
    fails_on = { conflict = true },
    timers = "awaited",
    ends_hooks = true,
    stops_on = "failure",
    limits = { "lost lease" },
  },
  scope = { judge = judge_block, timers = "awaited" },
  map = { judge = judge_block, timers = "awaited" },
  with_timeout = { judge = judge_block, stops_on = "failure", limits = { "timeout" } },
  ["lock.with"] = {
    judge = judge_block,
    timers = "stopped",
    ends_hooks = true,
    stops_on = "failure",
    limits = { "lost lease" },
  },
  queue = {
    judge = judge_run,
    timers = "stopped",
    ends_hooks = true,
    stops_on = "failure",
    limits = { "timeout" },
  },
  ["exclusive queue"] = {
    judge = judge_run,
    timers = "stopped",
    ends_hooks = true,
    stops_on = "failure",
    limits = { "timeout", "lost lease" },
  },
  on_output = { judge = judge_block, tolerates = ANY_CONFLICT, is_detached = true },
  prepare = {
    judge = judge_block,
    tolerates = ANY_CONFLICT,
    fails_on = { failure = true },
    is_lasting = "success",
  },
  timer = {},
  route = {},
  while_leader = {},
  singleton = { is_lasting = true },
  follow = { is_lasting = true },
}

local LEFTOVERS = { "task", "after", "every", "hook", "program" }

-- The class of each way in which a function can end by itself.
local RESULTS = {
  nothing = "success",
  value = "success",
  ["false"] = "success",
  ["two values"] = "success",
  ["nil, err"] = "failure",
  ["false, err"] = "failure",
  conflict = "conflict",
  ["lost update"] = "conflict",
  ["repeated write"] = "duplicate",
  exists = "duplicate",
  ["raised error"] = "raised",
  ["raised conflict"] = "raised",
}

-- Each of these strikes after the function has returned, while its leftover is still at work.
local INTERRUPTIONS = {
  timeout = function() end,
  ["lost lease"] = function(c)
    c:pause(1)
    c:run_for(40000)
    c:resume(1)
  end,
  deployment = function(c)
    t.ok(c:reload(1, { force = true }))
  end,
  shutdown = function(c)
    c:stop(1)
    c:restart(1)
  end,
}

local function is_child(caller, leftover)
  local is_timer = leftover == "after" or leftover == "every"
  return leftover == "task" and not caller.is_detached or is_timer and caller.timers ~= nil
end

local function is_awaited(caller, leftover)
  return is_child(caller, leftover) and not (leftover == "every" and caller.timers == "stopped")
end

local function expect_leftover(caller, leftover, cancels)
  if leftover == "program" then
    return caller.is_lasting and "finished" or "stopped"
  elseif leftover == "hook" then
    return caller.ends_hooks and "stopped" or "finished"
  elseif is_child(caller, leftover) and (cancels or not is_awaited(caller, leftover)) then
    return "stopped"
  end
  return leftover == "every" and "repeats" or "finished"
end

local function expect_after_result(caller, leftover, class)
  local cancels = class == "raised" or class == caller.stops_on or (caller.fails_on or {})[class]
  local is_success = class == "success" or (caller.tolerates or {})[class]
  local call = is_success and "succeeded" or "failed"
  if caller.is_lasting == "success" and not is_success then
    return "stopped", call
  end
  if leftover == "every" and caller.timers == "awaited" and not cancels then
    call = "open"
  end
  return expect_leftover(caller, leftover, cancels), call
end

-- ---- the tests ----------------------------------------------------------------------------------

local function list_cases()
  local cases = {}
  for _, leftover in ipairs(LEFTOVERS) do
    cases[leftover] = leftover
    cases["deferred-" .. leftover] = leftover
  end
  return cases
end

local function start(name, ending, work_ms)
  local script = { name = "app", script = SCRIPT, config = { caller = name, ending = ending } }
  local c = t.cluster { n = 1, scripts = { script } }
  c:allow_errors()
  c:program("work", { run_ms = work_ms })
  c:program("talk", { run_ms = 10, stdout = "text\n" })
  c:start()
  local node = c:wait_leader()
  c:run_for(500)
  node:call("app", "arm")
  node:call("app", "emit", "my.start")
  t.ok(c:propose("kv", "set", { key = "in/1", value = true }))
  t.ok(c:propose("kv", "set", { key = "in/2", value = true }))
  for case in pairs(name == "route" and list_cases() or {}) do
    mk.task.spawn(node.http, node, "POST", "/" .. case)
  end
  c:run_for(1500)
  return c
end

local function check_result(name, caller, ending)
  local c <close> = start(name, ending, WORK_MS)
  c:node(1):call("app", "emit", "my.late")
  c:run_for(WORK_MS + 2000)
  local found, expected = {}, {}
  for case, leftover in pairs(list_cases()) do
    local fate, call = expect_after_result(caller, leftover, RESULTS[ending])
    if caller.is_lasting and case ~= leftover then
      fate = "stopped"
    end
    found[case] = judge_leftover(c, case) .. (caller.judge and " " .. caller.judge(c, case) or "")
    expected[case] = fate .. (caller.judge and " " .. call or "")
  end
  t.eq(found, expected)
end

local function check_interruption(name, caller, interruption)
  local c <close> = start(name, interruption, HOUR_MS)
  INTERRUPTIONS[interruption](c)
  c:run_for(8000)
  local found, expected = {}, {}
  for case, leftover in pairs(list_cases()) do
    found[case] = caller.judge(c, case) == "succeeded"
    expected[case] = not is_awaited(caller, leftover)
  end
  t.eq(found, expected, "the calls that have succeeded")
  for _, run in ipairs(c:programs "work") do
    local is_stopped = run.ended_ms ~= nil
    t.ok(is_stopped or not is_child(caller, list_cases()[run.arguments]), run.arguments)
  end
end

for name, caller in pairs(CALLERS) do
  local is_default = name == "with_timeout"
  t.describe(name .. (is_default and "" or " [slow]"), function()
    for ending in pairs(caller.judge and RESULTS or { nothing = true }) do
      t.it("ends with " .. ending .. (ending == "nothing" and "" or " [slow]"), function()
        check_result(name, caller, ending)
      end)
    end
    local interruptions = { "deployment", "shutdown", table.unpack(caller.limits or {}) }
    for _, interruption in ipairs(caller.judge and not caller.is_lasting and interruptions or {}) do
      t.it(("is interrupted by a %s [slow]"):format(interruption), function()
        check_interruption(name, caller, interruption)
      end, { timeout_ms = 200000 })
    end
  end)
end

-- ---- rules about several calls or tasks ---------------------------------------------------------

local PROGRAMS = {
  talk = { run_ms = 10, stdout = "text\n" },
  server = { stdout = "ready\n" },
  work = {},
}

-- The rule, a script, and what that script notes within run_ms.
local RULES = {
  {
    "a call of map runs its deferred functions before the next call starts",
    [[mk.task.map({ "a", "b" }, 1, function(name)
      note("stop " .. name)
      mk.task.defer(function() mk.task.sleep(10) note("start " .. name) end)
    end)]],
    { "stop a", "start a", "stop b", "start b" },
  },
  {
    "a call of map stops its programs before the next call starts",
    [[local last
    mk.task.map({ 1, 2 }, 1, function()
      if last then note(last:wait(0) and "stopped" or "running") end
      last = mk.exec.spawn { "work" }
    end)]],
    { "stopped" },
  },
  {
    "a canceled call of map is an error, and the other items still run",
    [[local _, err, errors, results = mk.task.map({ 1, 2, 3 }, 1, function(n)
      local call = mk.task.current()
      if n < 3 then mk.timer.after(10, function() call:cancel() end) end
      if n == 1 then idle() elseif n == 2 then mk.task.spawn(idle) end
      return n
    end)
    note { err.code, errors[1].code, errors[2].code, results[2] or "none", results[3] }]],
    { { "canceled", "canceled", "canceled", "none", 3 } },
  },
  {
    "on_output is canceled with the task that has started the program",
    [[local _ <close> = mk.task.spawn(mk.exec.run, { "server" }, { on_output = function()
      mk.task.defer(function() note "unwound" end)
      mk.task.sleep(200)
      note "continued"
    end })
    mk.task.sleep(100)]],
    { "unwound" },
  },
  {
    "wait returns an error that on_output raises after the exit",
    [[local function store() mk.task.sleep(100) error("full", 0) end
    note(mk.task.scope(function()
      return select(2, mk.exec.spawn({ "talk" }, { on_output = store }):wait())
    end))]],
    { "full" },
  },
  {
    "an error of on_output that nobody has received fails the task",
    [[note(select(2, pcall(mk.task.scope, function()
      mk.exec.spawn({ "talk" }, { on_output = function() error("full", 0) end })
      mk.task.sleep(100)
    end)))]],
    { "full" },
  },
  {
    "on_output gets one minute after the task has stopped the program",
    [[local start_ms = mk.time.now_ms()
    local _, err = pcall(mk.task.scope, mk.exec.spawn, { "server" }, { on_output = idle })
    note { err.code, (mk.time.now_ms() - start_ms) // 1000 }]],
    { { "timeout", 60 } },
    run_ms = 62000,
  },
  {
    "the tasks that on_output spawns for the main chunk belong to the app",
    [[mk.exec.run({ "talk" }, { on_output = function()
      mk.task.spawn(function() mk.task.sleep(100) note "finished" end)
    end })
    note "returned"]],
    { "returned", "finished" },
  },
  {
    "a failed prepare cleans up at once, and a successful one when the singleton stops",
    [[local calls = 0
    local singleton = mk.singleton("s", idle, { check = mk.info, prepare = function()
      calls = calls + 1
      local call = calls
      note("call " .. call)
      mk.task.defer(function() note("cleanup " .. call) end)
      assert(call == 2)
    end })
    mk.task.sleep(1000)
    note "stop"
    singleton:stop()]],
    { "call 1", "cleanup 1", "call 2", "stop", "cleanup 2" },
    run_ms = 2000,
  },
}

for _, rule in ipairs(RULES) do
  t.it(rule[1] .. " [slow]", function()
    local c <close> = app.start(rule[2], PROGRAMS)
    c:run_for(rule.run_ms or 500)
    t.eq(app.list_notes(c), rule[3])
  end, { timeout_ms = 100000 })
end
