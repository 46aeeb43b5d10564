-- Submission, ordering, retention and broken hosts in the job engine. job_faults.lua covers node
-- failures.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"
local cron = require "lib.cron"
local tasks = require "lib.tasks"

t.requires "sim"

local APP = "tests/scenarios/scripts/queue_app.lua"

local function it(name, fn)
  t.it(name, fn, { seeds = 1, timeout_ms = 900000 })
end

local function deploy(c, script, config)
  t.ok(c:deploy(script, "bundled:" .. script, { config = config, trial_ms = 200 }))
end

-- Each kind runs the program with its name, which takes 500 ms unless the test mocks it again.
local function start(config, n)
  local c = t.cluster { n = n or 3 }
  for name, kind in pairs(config.kinds) do
    kind.argv = { name, "{id}" }
    c:program(name, { run_ms = 500 })
  end
  c:start()
  deploy(c, "tasks", config)
  tasks.wait_workers(c)
  return c
end

local function submit(c, kind, count, args)
  local ids = {}
  for i = 1, count do
    ids[i] = tasks.submit(c, { kind = kind, args = args })
  end
  return ids
end

local function expect_rejection(c, task, code, pattern)
  local _, err = tasks.command(c, "submit", task)
  t.eq(t.ok(err).code, code)
  t.match(err.message, pattern)
end

local function record(c, kind)
  return t.ok(tasks.query(c, "kind", { kind = kind })).kind
end

local function settle(c, kind)
  return c:run_until(function()
    c:run_for(250)
    local found = record(c, kind)
    return found.queued + found.running == 0 and found
  end, 300000, "the tasks finish")
end

local function problems(c)
  c:run_for(2000)
  local causes = {}
  for i, problem in ipairs(t.ok(c:node(1):status()).problems) do
    causes[i] = problem.cause
  end
  return table.concat(causes, "\n")
end

local function count_starts(c, name)
  local counts = { 0, 0, 0 }
  for _, run in ipairs(c:programs(name)) do
    counts[run.node] = counts[run.node] + 1
  end
  return counts
end

local function break_hosts(c, name, broken)
  c:program(name, function(node)
    return broken[node.id] and { code = 1 } or { run_ms = 500 }
  end)
end

local function operate(c, command, args)
  local count = 0
  repeat
    local reply = t.ok(tasks.command(c, command, args))
    count, args.after = count + reply.count, reply.next
  until not reply.next
  return count
end

it("a request to stop is obeyed even if it coincides with the result of another task", function()
  local c <close> = start({ kinds = { endless = {}, brief = {} } }, 1)
  c:program("endless", { stop_ms = 1 })
  c:program("brief", { run_ms = 50 })
  c:disk(1, "slow", { ms = 20 }) -- The two commands are then often applied together.
  for delay_ms = 40, 130, 10 do
    local id = submit(c, "endless", 1)[1]
    tasks.wait(c, id, "running")
    submit(c, "brief", 1)
    c:run_for(delay_ms)
    tasks.cancel(c, id)
    tasks.wait(c, id, "canceled", 500)
  end
end)

t.describe("a submission", function()
  it("with an unknown or invalid field is rejected", function()
    local c <close> = start { kinds = { a = {} } }
    local deep = { 1 }
    for _ = 1, 16 do
      deep = { deep }
    end
    for message, task in pairs {
      ['unknown field "delay"'] = { kind = "a", delay = 5 },
      ["delay_ms must be an integer"] = { kind = "a", delay_ms = -1 },
      ["either delay_ms or at_ms"] = { kind = "a", delay_ms = 1, at_ms = 1 },
      ["nodes must be a list"] = { kind = "a", nodes = { n1 = "n1" } },
      ["key must be a string"] = { kind = "a", key = "a\nb" },
      ["args must be nested"] = { kind = "a", args = deep },
      ["neither a kind nor argv"] = {},
      ["slot must be a time"] = { kind = "a", slot = "a; rm" },
      ["not a cron job"] = { kind = "a", slot = "now" },
    } do
      expect_rejection(c, task, "invalid", message)
    end
    t.err("not_found", tasks.command(c, "submit", { kind = "b" }))
    expect_rejection(c, { kind = "a", args = ("x"):rep(140000) }, "too_large", "args of a program")
    t.eq(tasks.count(c), 0)
    tasks.wait(c, tasks.submit(c, { kind = "a", args = deep[1] }), "done")
    t.eq(tasks.count(c), 1)
  end)

  it("is possible as soon as a deployment without a trial has succeeded [slow]", function()
    local c <close> = start { kinds = {} }
    local kinds = {}
    for i = 1, 1500 do
      kinds["k" .. i] = { argv = { "work" } }
    end
    for id = 1, 3 do
      c:disk(id, "slow", { ms = 30 })
    end
    t.ok(c:deploy("tasks", "bundled:tasks", { config = { kinds = kinds }, trial_ms = 0 }))
    for i = 100, 1500, 100 do
      t.ok(tasks.query(c, "kind", { kind = "k" .. i }))
    end
  end)

  it("waits for its delay, or for its time even through an outage [slow]", function()
    local c <close> = start { kinds = { a = {}, b = {} } }
    local start_ms, wall_ms = c:now_ms(), cron.time "2030-01-01 00:00"
    c:set_wall(nil, wall_ms)
    local timed = tasks.submit(c, { kind = "b", at_ms = wall_ms + 100000 })
    tasks.wait(c, tasks.submit(c, { kind = "a", delay_ms = 5000 }), "done")
    t.eq((c:programs("a")[1].started_ms - start_ms + 100) // 1000, 5)
    for id = 1, 3 do
      c:crash(id)
    end
    c:run_for(80000)
    c:start()
    c:run_for(20000)
    tasks.wait(c, timed, "done")
    t.eq((c:programs("b")[1].started_ms - start_ms + 100) // 1000, 100)
  end)

  it("with a key creates one task, which other successes do not displace [slow]", function()
    local c <close> = start { history = 2, kinds = { a = {}, b = {} } }
    local id = tasks.submit(c, { kind = "a", key = "k" })
    t.ne(tasks.submit(c, { kind = "b", key = "k" }), id)
    submit(c, "a", 20)
    settle(c, "a")
    t.eq(
      tasks.command(c, "submit", { kind = "a", key = "k" }),
      { id = id, state = "done", is_duplicate = true }
    )
    t.eq(tasks.count(c), 4)
    t.ok(tasks.command(c, "purge", { id = id }))
    t.ne(tasks.submit(c, { kind = "a", key = "k" }), id)
  end)

  it("is rejected by a full queue, which leaves room for everything else [slow]", function()
    local c <close> = start { kinds = { a = {}, b = { max_queued = 1 } } }
    deploy(c, "cron", { jobs = { { name = "job", schedule = "@yearly", argv = { "b" } } } })
    t.ok(c:propose("mk.quota", "set", { bytes = 256 << 10 }))
    t.ok(tasks.command(c, "pause", { kind = "a" }))
    local task = { kind = "a", args = ("x"):rep(900) }
    repeat
      local created = tasks.command(c, "submit", task)
    until not created
    expect_rejection(c, task, "quota_exceeded", "the queue is full")
    t.match(problems(c), "the queue is full")
    t.ok(c:propose("kv", "set", { key = "other", value = ("x"):rep(30000) }))
    t.ok(c:propose("mk.jobs", "submit", { queue = "cron", kind = "job", slot = "now" }))
    cron.settle(c, "job", 1)
    t.err("quota_exceeded", tasks.command(c, "submit", { kind = "b", args = ("x"):rep(2000) }))
    tasks.submit(c, { kind = "b", delay_ms = 100 })
    expect_rejection(c, { kind = "b" }, "quota_exceeded", "max_queued")
    t.ge(operate(c, "purge", { kind = "a", state = "queued" }), 50)
    t.ok(tasks.command(c, "submit", task))
    t.eq(problems(c), "")
  end)

  it("over HTTP can wait for the result, and is repeatable", function()
    local c <close> = start { kinds = { a = {} } }
    local function request(method, path, body)
      local response = t.ok(c:node(2):http(method, "/queues/tasks" .. path, body))
      local value = mk.json.decode(response.body)
      return { response.status, value.state or value.error.code }, value.id
    end
    local reply, id = request("POST", "", '{"kind": "a", "idempotency_key": "k"}')
    t.eq(reply, { 201, "queued" })
    t.eq(request("GET", "/" .. id .. "?wait_ms=200"), { 200, "running" })
    t.eq(
      { request("POST", "?wait_ms=5000", '{"kind": "a", "idempotency_key": "k"}') },
      { { 200, "done" }, id }
    )
    for _, body in ipairs { "", "[1]", '{"kind": "a", "x": 1}', '{"kind": "z", "policy": {}}' } do
      t.eq(request("POST", "", body), { 400, "invalid" })
    end
    t.eq(request("POST", "?wait=1", '{"kind": "a"}'), { 400, "invalid" })
    t.match(c:node(2):http("POST", "/queues/tasks", '{"key": "k"}').body, "unknown field")
    t.eq(request("GET", "/0"), { 404, "not_found" })
  end)

  it("from Lua accepts arguments with many values [slow]", function()
    local c <close> = start({ kinds = { a = {} } }, 1)
    t.eq({
      c:node(1):eval [[
      local queue, args = mk.queue "tasks", {}
      for i = 1, 40000 do args[i] = {} end
      local run = assert(queue:wait(assert(queue:submit("a", args))))
      return run.state, #run.args]],
    }, { "done", 40000 })
  end)

  it("over HTTP returns output that is not UTF-8 [slow]", function()
    local c <close> = start { kinds = { a = {} } }
    c:program("a", { run_ms = 1, stdout = "caf\xE9" })
    local response = t.ok(c:node(1):http("POST", "/queues/tasks?wait_ms=5000", '{"kind": "a"}'))
    t.eq(mk.json.decode(response.body).output, { base64 = mk.base64.encode "caf\xE9" })
  end)
end)

t.describe("a kind", function()
  it("with a higher priority starts first, even if that changes while it is queued", function()
    local config =
      { slots = 1, kinds = { first = {}, low = { priority = -1000 }, a = {}, raised = {} } }
    local c <close> = start(config, 1)
    c:program("first", { run_ms = 5000 })
    tasks.wait(c, submit(c, "first", 1)[1], "running")
    for _, kind in ipairs { "low", "a", "raised", "a" } do
      submit(c, kind, 1)
    end
    config.kinds.raised.priority = 1000
    deploy(c, "tasks", config)
    settle(c, "low")
    local order = {}
    for i, run in ipairs(c:programs()) do
      order[i] = run.name
    end
    t.eq(order, { "first", "raised", "a", "a", "low" })
  end)

  it("stays within its concurrency on all nodes together, and holds up no other kind", function()
    local c <close> = start { kinds = { a = { concurrency = 1 }, b = {} } }
    t.ok(tasks.command(c, "pause", { kind = "a" }))
    for i = 1, 9 do
      tasks.submit(c, { kind = "a", nodes = { "n" .. i % 3 + 1 } })
    end
    c:run_for(10000)
    t.eq({ #c:programs "a", problems(c) }, { 0, "" })
    t.ok(tasks.command(c, "resume", { kind = "a" }))
    tasks.wait(c, submit(c, "b", 1)[1], "done", 1000)
    settle(c, "a")
    t.eq(#c:check_no_overlap { program = "a" }, 9)
  end)

  it("backs off exponentially, with jitter and up to a limit [slow]", function()
    local c <close> =
      start { kinds = { a = { retries = 5, retry_ms = 4000, retry_max_ms = 20000 } } }
    c:program("a", { run_ms = 1, code = 1 })
    submit(c, "a", 1)
    settle(c, "a")
    local runs, jitter_ms = c:programs(), 0
    for i, base_ms in ipairs { 4000, 8000, 16000, 20000, 20000 } do
      local extra_ms = runs[i + 1].started_ms - runs[i].ended_ms - base_ms
      t.ok(extra_ms > -50 and extra_ms < base_ms / 4 + 100, extra_ms)
      jitter_ms = jitter_ms + extra_ms
    end
    t.gt(jitter_ms, 1000)
    t.eq(count_starts(c, "a"), { 2, 2, 2 })
  end)

  it("that is removed keeps its queued tasks until it returns [slow]", function()
    local config = { kinds = { a = {} } }
    local c <close> = start(config)
    local id = tasks.submit(c, { kind = "a", delay_ms = 3000 })
    deploy(c, "tasks", {})
    t.err("not_found", tasks.command(c, "submit", { kind = "a" }))
    c:run_for(10000)
    t.match(problems(c), "1 task of kind a in the queue cannot run")
    t.gt(t.ok(c:query("mk.jobs", "summary")).kinds[1].oldest_age_ms, 8000)
    deploy(c, "tasks", config)
    tasks.wait(c, id, "done")
    t.eq(problems(c), "")
  end)
end)

t.describe("failed tasks", function()
  it("outlast successes, are evicted only visibly, and can be retried together [slow]", function()
    local c <close> = start {
      slots = 32,
      history = 5,
      failed_history = 120,
      kinds = { a = {}, b = {}, c = {} },
    }
    c:program("a", { run_ms = 1, code = 1 })
    c:program("c", { run_ms = 1, code = 1 })
    local rare = submit(c, "c", 1, "precious")[1]
    submit(c, "a", 130)
    t.eq(settle(c, "a").evicted, 10)
    submit(c, "b", 130)
    settle(c, "b")
    t.eq({ tasks.count(c, "failed"), tasks.get(c, rare).args }, { 121, "precious" })
    t.match(problems(c), "deleted 10 tasks of kind a")
    c:program("a", { run_ms = 1 })
    t.eq(operate(c, "retry", { kind = "a", state = "failed" }), 120)
    t.eq(settle(c, "a").counts.ok, 120)
    t.eq(operate(c, "purge", { state = "failed" }), 1)
    t.eq(problems(c), "")
  end)

  it("have a remedy that can be pasted into a shell [slow]", function()
    local c <close> = start { kinds = { ["it's"] = { timeout_ms = 100 } } }
    submit(c, "it's", 1)
    t.match(problems(c), "failed")
    t.match(t.ok(c:node(1):status()).problems[1].remedy, [[kind 'it'\''s']])
  end)

  it("include one whose arguments no script can decode [slow]", function()
    local c <close> = start { kinds = { a = {} } }
    local colliding = {}
    for i = 1, 1100 do
      colliding[i * 2047] = true
    end
    submit(c, "a", 1, { colliding, colliding })
    t.match(settle(c, "a").last_failed.error, "cannot read the arguments")
  end)
end)

t.describe("a broken host", function()
  it(
    "fails no task with a retry, gets only probes, and is named until it is repaired [slow]",
    function()
      local c <close> = start { kinds = { a = { retries = 1 }, b = {} } }
      local id = c:wait_leader().id % 3 + 1
      local broken = { [id] = true }
      break_hosts(c, "a", broken)
      submit(c, "a", 12)
      c:run_for(600)
      local before = count_starts(c, "a")[id]
      submit(c, "a", 188)
      t.eq(settle(c, "a").counts, { ok = 200 })
      t.le(count_starts(c, "a")[id] - before, 12)
      t.ge(count_starts(c, "a")[c:wait_leader().id], 80)
      t.match(problems(c), "kind a keep failing on n" .. id .. " and")
      submit(c, "b", 8)
      settle(c, "b")
      t.ge(count_starts(c, "b")[id], 3)
      broken[id] = nil
      c:run_for(60000)
      for _ = 1, 11 do
        tasks.wait(c, submit(c, "a", 1)[1], "done")
      end
      t.eq(problems(c), "")
    end
  )

  it("and a second one leave the work to the third [slow]", function()
    local c <close> = start { kinds = { a = { retries = 2 } } }
    local broken = { true, true, true }
    broken[c:wait_leader().id] = nil
    break_hosts(c, "a", broken)
    for _ = 1, 2 do
      submit(c, "a", 20)
      c:run_for(600)
    end
    t.eq(settle(c, "a").counts, { ok = 40 })
    t.match(problems(c), "succeed elsewhere")
    broken[c:wait_leader().id] = true
    submit(c, "a", 4)
    settle(c, "a")
    t.eq(problems(c):find "succeed elsewhere", nil)
  end)

  it("is not suspected after a failure of all hosts, or of one task [slow]", function()
    local c <close> = start { kinds = { a = { backoff = "constant" } } }
    local broken = { true, true, true }
    break_hosts(c, "a", broken)
    tasks.submit(c, { kind = "a", retries = 12 })
    for _, streak in pairs(settle(c, "a").failing) do
      t.le(streak.runs or 0, 1)
    end
    submit(c, "a", 30)
    settle(c, "a")
    break_hosts(c, "a", {})
    submit(c, "a", 1)
    for _, streak in pairs(settle(c, "a").failing) do
      t.eq(streak.runs, nil)
    end
  end)

  it("does not make a leader that is to be avoided run tasks [slow]", function()
    local c <close> = start { leader = "avoid", kinds = { a = { retries = 3 } } }
    c:program("a", { run_ms = 100, code = 1 })
    submit(c, "a", 20)
    settle(c, "a")
    t.eq(count_starts(c, "a")[c:wait_leader().id], 0)
  end)

  it("loses a cron job even without retries, until the job is resumed [slow]", function()
    local c <close> = start { kinds = {} }
    local leader = c:wait_leader().id
    break_hosts(c, "job", { [leader] = true })
    deploy(c, "cron", { jobs = { { name = "job", schedule = "* * * * *", argv = { "job" } } } })
    cron.settle(c, "job", 5)
    t.eq(cron.state(c, "job").counts, { failed = 2, ok = 3 })
    t.eq(problems(c), "", "nothing has succeeded between the failures")
    cron.settle(c, "job", 14)
    t.eq(cron.state(c, "job").counts, { failed = 3, ok = 11 })
    t.match(problems(c), "job job keeps failing on n" .. leader)
    t.ok(c:propose("mk.jobs", "resume", { queue = "cron", kind = "job" }))
    t.eq(problems(c), "")
  end)
end)

t.describe("placement", function()
  -- Returns a cluster in which only n1 has free slots for ten minutes.
  local function start_busy(kind)
    local c = start { kinds = { a = kind, long = { nodes = { "n2", "n3" } } } }
    c:program("long", { run_ms = 600000 })
    submit(c, "long", 8)
    c:run_for(1000)
    return c
  end

  it("lets each retry wait for a busy node for at most 30 s [slow]", function()
    local c <close> = start_busy { retries = 5 }
    c:program("a", function()
      return { run_ms = 10, code = #c:programs "a" <= 20 and 1 or 0 }
    end)
    submit(c, "a", 20)
    c:run_for(25000)
    t.eq(#c:programs "a", 20)
    c:run_for(10000)
    t.eq(record(c, "a").counts, { ok = 20 })
  end)

  it(
    "keeps a last retry from a host that keeps failing, however busy the others are [slow]",
    function()
      local c <close> = start_busy { retries = 2 }
      break_hosts(c, "a", { true })
      submit(c, "a", 1)
      c:run_for(400000)
      t.eq(count_starts(c, "a"), { 2, 0, 0 })
      t.eq(settle(c, "a").counts, { ok = 1 })
    end
  )

  it("uses all hosts for last retries after a failure that was common to them [slow]", function()
    local c <close> = start { kinds = { a = { retries = 1, retry_ms = 5000 } } }
    c:program("a", { run_ms = 10, code = 1 })
    submit(c, "a", 36)
    c:run_for(2000)
    c:program("a", { run_ms = 10 })
    tasks.wait(c, tasks.submit(c, { kind = "a" }), "done")
    c:program("a", {})
    c:run_for(40000)
    t.eq(record(c, "a").running, 12)
  end)

  it("keeps a last retry from a failing host while a working one is stalled [slow]", function()
    local c <close> = start { kinds = { a = { retries = 1, retry_ms = 2000 } } }
    local leader = c:wait_leader().id
    local stalled = leader % 3 + 1
    break_hosts(c, "a", { [leader] = true })
    tasks.submit_copies(c, 2, { kind = "a", nodes = { "n" .. leader }, retries = 0 })
    c:run_for(500)
    c:pause(stalled)
    local id = tasks.submit(c, { kind = "a", nodes = { "n" .. leader, "n" .. stalled } })
    c:run_until(function()
      return count_starts(c, "a")[leader] == 3
    end, 5000, "the first attempt")
    c:resume(stalled)
    c:run_for(1700)
    c:pause(stalled)
    c:run_for(1900)
    c:resume(stalled)
    tasks.wait(c, id, "done")
  end)

  it("keeps avoiding a broken host after one bad task has failed everywhere [slow]", function()
    local c <close> = start { kinds = { a = {} } }
    break_hosts(c, "a", { true })
    for _ = 1, 3 do
      tasks.submit(c, { kind = "a", nodes = { "n1" } })
      tasks.wait(c, tasks.submit(c, { kind = "a", nodes = { "n2" } }), "done")
    end
    c:program("bad", { run_ms = 10, code = 1 })
    tasks.submit(c, { kind = "a", argv = { "bad" }, nodes = { "n2" }, retries = 3 })
    settle(c, "a")
    t.match(problems(c), "keep failing on n1 and")
  end)

  it("neither throttles nor blames a host for a burst of bad tasks [slow]", function()
    local c <close> = start { kinds = { a = {} } }
    c:program("a", { run_ms = 10, code = 1 })
    for id = 1, 2 do
      tasks.submit_copies(c, 3, { kind = "a", nodes = { "n" .. id } })
    end
    settle(c, "a")
    c:program("a", { run_ms = 10 })
    tasks.wait(c, tasks.submit(c, { kind = "a", nodes = { "n3" } }), "done")
    t.eq(problems(c):find "succeed elsewhere", nil)
    c:program("a", {})
    submit(c, "a", 12)
    c:run_for(300)
    t.eq(record(c, "a").running, 12)
  end)

  it("restores a host whose attempt outlasts its failures [slow]", function()
    local c <close> = start { kinds = { a = {} } }
    break_hosts(c, "a", { true })
    for _ = 1, 3 do
      tasks.submit(c, { kind = "a", nodes = { "n1" } })
      tasks.wait(c, tasks.submit(c, { kind = "a", nodes = { "n2" } }), "done")
    end
    t.match(problems(c), "keep failing on n1 and")
    c:program("a", {})
    submit(c, "a", 12)
    c:run_for(300)
    t.eq(record(c, "a").running, 9)
    c:run_for(3000)
    t.eq({ record(c, "a").running, problems(c):find "succeed elsewhere" }, { 12 })
  end)
end)

it("running programs do not keep their decoded arguments in the app's memory [long]", function()
  local c <close> = start({ slots = 64, kinds = { a = {} } }, 1)
  c:program "a"
  t.ok(c:node(1):eval [[
    local points = {}
    for i = 1, 20000 do points[i] = { 1, 2 } end
    for _ = 1, 64 do assert(mk.queue("tasks"):submit("a", points)) end
    return true]])
  c:run_for(5000)
  t.eq({ #c:programs "a", record(c, "a").running }, { 64, 64 })
end)

t.describe("a cron run", function()
  local function request(c)
    t.ok(c:propose("mk.jobs", "submit", { queue = "cron", kind = "job", slot = "now" }))
  end

  it("keeps its retries through a pause that ends before it fails [slow]", function()
    local c <close> = start { kinds = {} }
    c:program("job", { run_ms = 3000, code = 1 })
    deploy(
      c,
      "cron",
      { jobs = { { name = "job", schedule = "@yearly", argv = { "job" }, retries = 1 } } }
    )
    request(c)
    c:run_for(1000)
    for _, command in ipairs { "pause", "resume" } do
      t.ok(c:propose("mk.jobs", command, { queue = "cron", kind = "job" }))
    end
    cron.settle(c, "job", 1)
    t.eq(#c:programs(), 2)
  end)

  for retries = 0, 1 do
    it(
      ("that is a task does not overlap after a crash with %d retries [slow]"):format(retries),
      function()
        local c <close> = start { kinds = { a = {} } }
        c:program("a", { run_ms = 10000, stop_ms = 2000 })
        local job = { name = "job", schedule = "@yearly", task = { kind = "a" }, retries = retries }
        deploy(c, "cron", { jobs = { job } })
        request(c)
        c:run_for(1000)
        c:crash(c:wait_leader().id)
        cron.settle(c, "job", 1)
        request(c)
        cron.settle(c, "job", 2)
        t.eq(cron.state(c, "job").counts.ok, 1 + retries)
        t.eq(#c:check_no_overlap { program = "a" }, 2)
      end
    )
  end

  it("that is a task does not overlap after a crash and a change of its queue [slow]", function()
    local c <close> = start { kinds = { a = {} } }
    c:program("a", { run_ms = 60000 })
    local other = { prefix = "tasks2", kinds = { a = { argv = { "a" } } } }
    t.ok(c:deploy("other", "bundled:tasks", { config = other, trial_ms = 200 }))
    local job = { name = "job", schedule = "@yearly", task = { kind = "a" }, retries = 0 }
    deploy(c, "cron", { jobs = { job } })
    request(c)
    c:run_for(1000)
    c:crash(c:wait_leader().id)
    cron.settle(c, "job", 1)
    job.task.queue = "tasks2"
    deploy(c, "cron", { jobs = { job } })
    request(c)
    c:run_for(5000)
    t.ge(#c:check_no_overlap { program = "a" }, 2)
  end)

  it("can call a function on the hosts or in a deployed app [slow]", function()
    local config = {
      handlers_dir = "tests/scenarios/scripts",
      jobs = {
        {
          name = "a",
          schedule = "* * * * *",
          task = { queue = "images", kind = "double", args = { value = 4 } },
        },
        { name = "b", schedule = "* * * * *", handler = "tasks_handlers.slot" },
      },
    }
    local c <close> = t.cluster { scripts = { "bundled:cron" }, config = config }
    c:start()
    t.ok(c:deploy("app", APP, { trial_ms = 200 }))
    cron.settle(c, "a", 1)
    cron.settle(c, "b", 1)
    t.eq(cron.runs(c, "a")[1].result.value, 8)
    t.eq(cron.runs(c, "b")[1].result.slot, cron.runs(c, "b")[1].slot)
  end)
end)

it(
  "a function fails with its deferred functions, but not with a leftover program [slow]",
  function()
    local c <close> = t.cluster { n = 1, scripts = { APP } }
    c:allow_errors "no luck at the end"
    c:program("stubborn", { ignores_stop = true })
    c:start()
    c:run_for(1000)
    local function run(kind)
      local source =
        'local queue = mk.queue "images" return queue:wait(assert(queue:submit(...)), nil)'
      return t.ok(c:node(1):eval(source, kind))
    end
    t.eq(run("deferred_raises").error, "no luck at the end")
    t.match(run("deferred_hangs").error, "deferred functions timed out")
    t.eq(run("leaves_program").state, "done")
    t.eq(run("deferred_is_skipped").state, "failed")
    t.eq(run("deferred_raises_and_leaves_program").state, "failed")
  end
)

t.describe("a run that is interrupted in a deferred function", function()
  local function expire_lease(c)
    c:pause(1)
    c:run_for(30000)
    c:resume(1)
  end

  local function restart_app(c)
    t.ok(c:reload(1, { force = true }))
  end

  -- Returns the number of attempts until the run is done. In the first, the program exits with
  -- `code`.
  local function count_attempts(interrupt, code)
    local c <close> = t.cluster { n = 1, scripts = { APP } }
    c:allow_errors "send failed"
    c:program("send", { run_ms = 1000, code = code })
    c:start()
    c:run_for(1000)
    local id =
      t.ok(c:node(1):eval '(mk.queue("images"):submit("deferred_sends", nil, { retries = 1 }))')
    c:run_until(function()
      return c:programs("send")[1]
    end, 5000, "the deferred function")
    c:program("send", { run_ms = 10 })
    interrupt(c)
    c:run_for(40000)
    t.eq(t.ok(c:query("mk.jobs", "run", { queue = "images", id = id })).state, "done")
    return #c:programs "send"
  end

  it("is repeated if the end of its lease kills that function", function()
    t.eq(count_attempts(expire_lease, 1), 2)
  end)

  it("is repeated if that function fails during a restart of the app", function()
    t.eq(count_attempts(restart_app, 1), 2)
  end)

  it("is done if that function succeeds during a restart of the app", function()
    t.eq(count_attempts(restart_app, 0), 1)
  end)
end)

it(
  "an app's functions fail and are canceled without affecting others under the same lease [slow]",
  function()
    local c <close> = start { kinds = {} }
    c:allow_errors "the child had no luck"
    t.ok(c:deploy("app", APP, { trial_ms = 200 }))
    local outcomes = t.ok(c:node(1):eval [[
    local queue = mk.queue "images"
    local function wait(id) return assert(queue:wait(id)) end
    local short, long = queue:submit("sleeps", 2000), queue:submit("sleeps", 60000)
    local outcomes = { timeout = select(2, queue:wait(long, 200)).code }
    for _, kind in ipairs { "raises", "child_raises" } do outcomes[kind] = wait(queue:submit(kind)).error end
    assert(queue:cancel(long))
    outcomes.long, outcomes.short = wait(long).state, wait(short).state .. " " .. wait(short).attempt
    outcomes.first = wait(queue:find("double", "first").id).result
    assert(not select(2, queue:get "0") and not select(2, queue:find("double", "none")))
    return outcomes]])
    t.eq(outcomes, {
      timeout = "timeout",
      raises = "no luck",
      child_raises = "the child had no luck",
      long = "canceled",
      short = "done 1",
      first = { value = 2, attempt = 1 },
    })
  end
)

it("run_timeout_ms limits the run", function()
  local c <close> = start({ kinds = { a = {} } }, 1)
  local id = t.ok(c:node(1):eval '(mk.queue("tasks"):submit("a", 1, { run_timeout_ms = 100 }))')
  t.eq(tasks.wait(c, id, "failed").outcome, "timeout")
  local body = '{"kind": "a", "run_timeout_ms": 100}'
  local response = t.ok(c:node(1):http("POST", "/queues/tasks?wait_ms=5000", body))
  t.eq(mk.json.decode(response.body).outcome, "timeout")
  local misnamed = '{"kind": "a", "timeout_ms": 2}'
  t.eq(c:node(1):http("POST", "/queues/tasks", misnamed).status, 400)
  local mistyped = '{"kind": "a", "run_timeout_ms": false}'
  t.eq(c:node(1):http("POST", "/queues/tasks", mistyped).status, 400)
  local _, err = c:node(1):eval 'mk.queue("tasks"):submit("a", 1, { timeout_ms = 2 })'
  t.match(tostring(err), "unknown option 'timeout_ms'.*run_timeout_ms")
end)
