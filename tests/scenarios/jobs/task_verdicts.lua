-- run:postpone, run:fail, and the exit codes with which a program does the same.
local t = require "moonkeeper.test"
local controlled = require "lib.controlled_tasks"
local tasks = require "lib.tasks"

t.requires "sim"

local function it(name, fn)
  t.it(name, fn, { seeds = 1, timeout_ms = 900000 })
end

local function submit(c, kind, args)
  return tasks.submit(c, { kind = kind, args = args })
end

local function wait_postponed(c, id)
  return c:run_until(function()
    c:run_for(50)
    local run = tasks.get(c, id)
    return run.outcome == "postponed" and run
  end, 10000, "the task is postponed")
end

local function fetch_kind(c, name)
  return t.ok(tasks.query(c, "kind", { kind = name })).kind
end

it("a verdict stands wherever in the attempt it is given", function()
  local c <close> = controlled.start(1)
  c:allow_errors "task failed"
  for _, place in ipairs { "catch", "lock", "child", "defer", "defer_and_raise" } do
    local id = submit(c, "retried", { steps = { place }, inner = "fail" })
    local run = tasks.wait(c, id, "failed")
    t.eq({ run.attempt, run.error }, { 1, "card declined" }, place)
    t.eq(t.ok(c:query("kv", "get", { key = "deferred/" .. id })).value, 1, place)

    id = submit(c, "plain", { steps = { place }, inner = "postpone", ms = 500 })
    t.eq(wait_postponed(c, id).state, "queued", place)
    t.eq(tasks.wait(c, id, "done").attempt, 2, place)
  end
  t.eq(t.ok(c:query("kv", "get", { key = "unreachable" })).value, nil)
end)

it("a verdict that an outage has delayed replaces the loss of its attempt", function()
  local c <close> = controlled.start(3, 1000)
  c:allow_errors()
  local function submit_on_n2(step)
    local args = { steps = { step }, ms = 600000 }
    return tasks.submit(c, { kind = "retried", args = args, nodes = { "n2" } })
  end
  local failed, postponed = submit_on_n2 "fail", submit_on_n2 "postpone"
  c:run_for(500)
  c:isolate(2)
  c:run_for(40000)
  c:heal()
  c:run_for(10000)
  t.eq({ tasks.get(c, failed).state, tasks.get(c, postponed).outcome }, { "failed", "postponed" })
  t.eq(#c:programs "work", 2)
end)

it("tasks that end with run:fail make their kind neither overdue nor failing", function()
  local c <close> = controlled.start(1, 2000)
  c:allow_errors "task failed"
  for i = 1, 8 do
    local steps = i == 1 and { "error", "fail" } or { "fail" }
    tasks.submit(c, { kind = "retried", concurrency_key = "x", args = { steps = steps } })
  end
  for _ = 1, 12 do
    c:run_for(2000)
    for _, problem in ipairs(controlled.list_problems(c)) do
      t.match(problem.cause, "failed, most recently: card declined")
    end
  end
end)

it("postponements use no retry and are no problem", function()
  local c <close> = controlled.start(1)
  local steps = { "error", "postpone", "postpone", "postpone", "error" }
  local id = submit(c, "retried", { steps = steps, ms = 10000.5 })
  c:run_for(32000)
  t.eq(controlled.list_problems(c), {})
  local run = tasks.wait(c, id, "done")
  t.eq(run.attempt, 6)
  t.ge(run.ended_ms - run.submitted_ms, 36000)
end)

it("tasks that are postponed again and again do not starve later ones", function()
  local c <close> = controlled.start(1)
  local steps = {}
  for i = 1, 100 do
    steps[i] = "postpone"
  end
  tasks.submit_copies(c, 8, { kind = "plain", args = { steps = steps, ms = 0 } })
  tasks.wait(c, submit(c, "plain", {}), "done", 1000)
end)

it("run:fail blames neither the node nor the kind, and a retry runs the task again", function()
  local c <close> = controlled.start(1)
  c:allow_errors "task failed"
  local ids = tasks.submit_copies(c, 4, { kind = "retried", args = { steps = { "fail" } } })
  c:run_for(12000)
  t.eq(fetch_kind(c, "retried").failing, {})
  local problems = controlled.list_problems(c)
  t.eq({ #problems, problems[1].severity }, { 1, "warning" })
  t.match(problems[1].cause, "4 tasks of kind retried failed, most recently: card declined")
  t.ok(tasks.command(c, "retry", { id = ids[1] }))
  t.eq(tasks.wait(c, ids[1], "done").attempt, 2)
end)

it("a verdict passes a trial, and one in reaction to a deployment has no effect", function()
  local c <close> = t.cluster { n = 1 }
  c:program("work", { run_ms = 10 })
  c:allow_errors "task failed"
  c:start()
  t.ok(c:deploy("app", controlled.SCRIPT, { trial_ms = 0 }))
  local blamer = submit(c, "plain", { steps = { "blame_cancellation", "fail" } })
  local postponed = submit(c, "plain", { steps = { "postpone", "postpone" }, ms = 2000 })
  c:run_for(500)
  t.ok(c:deploy("app", controlled.SCRIPT, { config = { version = 2 }, trial_ms = 5000 }))
  local run = tasks.get(c, blamer)
  t.eq({ run.state, run.attempt, run.error }, { "failed", 2, "card declined" })
  t.eq(tasks.get(c, postponed).state, "done")
end)

it("invalid arguments raise an error, and do not end the attempt", function()
  local c <close> = controlled.start(1)
  local id = submit(c, "plain", { steps = { "misuse" } })
  local result = tasks.wait(c, id, "done").result
  local MS = "ms must be a finite number of at least 0"
  local REASON = "reason must be a string or an error"
  for i, text in ipairs { "with a colon", MS, MS, MS, MS, "'hold_kind'", REASON, REASON } do
    t.match(result.errors[i], text)
  end
  t.eq(result.run.id, id)
end)

t.describe("hold_kind", function()
  local function hold(c, ms)
    return submit(c, "retried", { name = "holder", steps = { "postpone" }, ms = ms, hold = true })
  end

  it("holds only its kind until the task is due, which is not overdue", function()
    local c <close> = controlled.start(1)
    local holder = wait_postponed(c, hold(c, 20000))
    local other = submit(c, "retried", { name = "other" })
    tasks.wait(c, submit(c, "plain", { name = "plain" }), "done")
    t.eq(
      tasks.get(c, other).waits_for,
      { reason = "hold", id = holder.id, until_ms = holder.due_ms }
    )
    for _ = 1, 22 do
      c:run_for(1000)
      t.eq(controlled.list_problems(c), {})
    end
    t.ge(tasks.wait(c, other, "done").started_ms, holder.due_ms)
  end)

  it("lasts until the last holder is due or canceled, and is a warning if that is long", function()
    local c <close> = controlled.start(1)
    local longest, long, short = hold(c, 7200000), hold(c, 3600000), hold(c, 3000)
    wait_postponed(c, short)
    local other = submit(c, "retried", {})
    for _, id in ipairs { longest, long } do
      c:run_for(1000)
      local problems = controlled.list_problems(c)
      t.eq({ #problems, problems[1].severity }, { 1, "warning" })
      t.match(problems[1].cause, "tasks of kind retried are held until .* task " .. id)
      tasks.cancel(c, id)
    end
    c:run_for(500)
    t.eq(controlled.list_problems(c), {})
    t.eq(tasks.get(c, other).waits_for.id, short)
    tasks.wait(c, other, "done")
  end)

  it("without a delay holds nothing, so the task goes behind the others", function()
    local c <close> = controlled.start(1)
    local steps = { "postpone", "postpone", "postpone" }
    submit(c, "single", { name = "a", steps = steps, ms = 0, hold = true })
    tasks.wait(c, submit(c, "single", { name = "b" }), "done")
    t.match(controlled.list_starts(c), "^a b")
  end)

  it("is no warning for two short holds that are far apart [slow]", function()
    local c <close> = controlled.start(1)
    local steps = { "postpone", "postpone_long", "postpone" }
    local id = submit(c, "plain", { steps = steps, ms = 10000, hold = true })
    c:run_for(315000)
    t.eq(fetch_kind(c, "plain").hold.id, id)
    t.eq(controlled.list_problems(c), {})
  end)

  it("is a warning if short holds keep the kind from finishing any task", function()
    local c <close> = controlled.start(1)
    local steps = { "postpone", "postpone" }
    local id = submit(c, "plain", { steps = steps, ms = 160000, hold = true })
    c:run_for(2000)
    t.eq(controlled.list_problems(c), {})
    c:run_for(160000)
    t.match(controlled.list_problems(c)[1].cause, "are held until")
    tasks.cancel(c, id)
  end)
end)

it("a program postpones or fails its task with the exit codes of its kind", function()
  local kinds = {
    busy = { argv = { "busy" }, retry_ms = 3000, postpone_code = 75 },
    bad = { argv = { "bad" }, retries = 5, fail_code = 65 },
    plain = { argv = { "bad" }, retries = 2, postpone_code = 75 },
  }
  local c <close> = t.cluster { n = 1, scripts = { "bundled:tasks" }, config = { kinds = kinds } }
  local calls = 0
  c:program("busy", function()
    calls = calls + 1
    return { code = calls < 4 and 75 or 0 }
  end)
  c:program("bad", { run_ms = 10, code = 65 })
  c:allow_errors "task failed"
  tasks.start(c)
  local busy, bad, plain = submit(c, "busy"), submit(c, "bad"), submit(c, "plain")
  local run = tasks.wait(c, busy, "done")
  t.eq(run.attempt, 4)
  t.ge(run.ended_ms - run.submitted_ms, 9000)
  run = tasks.wait(c, bad, "failed")
  t.eq({ run.attempt, run.code }, { 1, 65 })
  t.eq(tasks.wait(c, plain, "failed").attempt, 3)
end)

it("exit codes that cannot have their effect are refused", function()
  local c <close> = controlled.start(1)
  for settings, text in pairs {
    ["run = print, fail_code = 1"] = "fail_code requires argv; a function calls run:fail",
    ["argv = { 'a' }, fail_code = 1, postpone_code = 1"] = "must differ",
    ["argv = { 'a' }, postpone_code = 0"] = "postpone_code",
    ["argv = { 'a' }, postpone_code = 1, overlap = 'skip'"] = "not of cron jobs",
  } do
    local source = "local q = mk.queue 'q' return select(2, pcall(q.define, q, 'k', { %s }))"
    t.match(c:node(1):eval(source:format(settings)), text)
  end
end)
