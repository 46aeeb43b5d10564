-- Tasks of one kind with the same concurrency key run one at a time, in order.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"
local controlled = require "lib.controlled_tasks"
local tasks = require "lib.tasks"

t.requires "sim"

local function it(name, fn)
  t.it(name, fn, { seeds = 1, timeout_ms = 600000 })
end

local function submit(c, kind, key, args, delay_ms)
  return tasks.submit(c, { kind = kind, concurrency_key = key, args = args, delay_ms = delay_ms })
end

it("tasks keep their order through a retry, a delay and a cancellation", function()
  local c <close> = controlled.start(3)
  local late = submit(c, "retried", "x", { name = "late" }, 1000)
  local a = submit(c, "retried", "x", { name = "a", steps = { "error", "postpone" }, ms = 9000 })
  local b = submit(c, "retried", "x", { name = "b" })
  submit(c, "retried", "x", { name = "c" })
  tasks.cancel(c, b)
  t.ok(tasks.command(c, "retry", { id = b }))
  t.eq(tasks.get(c, b).waits_for, { reason = "concurrency_key", id = a })
  c:run_for(10500)
  t.eq(controlled.list_problems(c), {}, "the problems after more than overdue_ms")
  t.eq(tasks.wait(c, late, "done").concurrency_key, "x")
  t.eq(controlled.list_starts(c), "a a a c b late")
  c:check_no_overlap { program = "work" }
end)

it("tasks that are due at the same time keep the order of their submission", function()
  local c <close> = controlled.start(1, 1)
  local at_ms = c:node(1):eval "return mk.time.wall_ms()" + 1000
  local ids = {}
  for i = 1, 20 do
    ids[i] = tasks.submit(c, { kind = "plain", concurrency_key = "x", args = {}, at_ms = at_ms })
  end
  tasks.wait(c, ids[20], "done")
  t.eq(controlled.list_starts(c), table.concat(ids, " "))
end)

it("a bulk retry keeps the order of tasks whose IDs differ in length", function()
  local c <close> = controlled.start(1, 1)
  c:allow_errors "task failed"
  local ids = {}
  repeat
    table.insert(ids, submit(c, "plain", "x", { steps = { "fail" } }))
  until #ids[#ids] > #ids[1]
  tasks.wait(c, ids[#ids], "failed")
  local reply = t.ok(tasks.command(c, "retry", { state = "failed" }))
  t.eq({ reply.count, reply.next }, { #ids })
  tasks.wait(c, ids[#ids], "done")
  t.eq(controlled.list_starts(c), table.concat(ids, " "):rep(2, " "))
end)

it("a key belongs to its kind, and a new key does not wait for the backlog of others", function()
  local c <close> = controlled.start(1, 1000)
  for i = 1, 30 do
    submit(c, "retried", "busy" .. i % 3, {})
  end
  tasks.wait(c, submit(c, "plain", "busy0", {}), "done", 1500)
  tasks.wait(c, submit(c, "retried", "new", {}), "done", 3000)
end)

it("every final state passes the key on", function()
  local c <close> = controlled.start(1)
  c:allow_errors "task failed"
  local failed = submit(c, "plain", "x", { name = "failed", steps = { "error" } })
  local purged = submit(c, "plain", "x", { name = "purged", steps = { "postpone" }, ms = 60000 })
  local canceled = submit(c, "plain", "x", { name = "canceled", steps = { "blame_cancellation" } })
  local last = submit(c, "plain", "x", { name = "last" })
  tasks.wait(c, failed, "failed")
  c:run_for(1000)
  t.ok(tasks.command(c, "purge", { id = purged }))
  c:run_for(1000)
  tasks.cancel(c, canceled)
  tasks.wait(c, last, "done")
  t.eq(tasks.get(c, canceled).state, "canceled")
  t.eq(controlled.list_starts(c), "failed purged canceled last")
end)

it("a task without retries stops before its key passes on if its node is cut off", function()
  local c <close> = controlled.start(3, 60000)
  c:allow_errors "task failed"
  local first = submit(c, "plain", "x", {})
  local second = submit(c, "plain", "x", {})
  tasks.wait(c, first, "running")
  c:run_for(500)
  c:isolate(c:programs "work"[1].node)
  tasks.wait(c, second, "running", 40000)
  c:run_for(500)
  t.eq(#c:programs "work", 2)
  c:check_no_overlap { program = "work" }
end)

it("a submitter may set a key, but does not learn whose task has it", function()
  local c <close> = controlled.start(1, 60000)
  c:add_user("shop", { "submit plain" })
  local function request(method, path, body)
    local reply = t.ok(c:node(1):http(method, "/queues/tasks" .. path, body, { user = "shop" }))
    return mk.json.decode(reply.body)
  end
  local function post(key)
    return request("POST", "", mk.json.encode { kind = "plain", args = {}, concurrency_key = key })
  end
  submit(c, "plain", "x", {})
  t.eq(request("GET", "/" .. post("x").id).waits_for, { reason = "concurrency_key" })
  for _, key in ipairs { "", ("x"):rep(256), "a\nb", 17, false } do
    t.match(post(key).error.message, "concurrency_key must be a string of 1 to 255 bytes")
  end
end)

t.describe("a command for many tasks", function()
  -- Returns a cluster in which one postponed task keeps 250 others from starting.
  local function start(key)
    local c = controlled.start(1)
    -- Batches follow the IDs as text. With three digits in each, the postponed task is in the
    -- first.
    repeat
      local index = t.ok(c:propose("kv", "set", { key = "filler", value = 1 })).index
    until index >= 0x100
    submit(
      c,
      "plain",
      key,
      { name = "first", steps = { "postpone" }, ms = 3600000, hold = not key }
    )
    c:run_for(1000)
    return c, tasks.submit_copies(c, 250, { kind = "plain", concurrency_key = key, args = {} })
  end

  for _, command in ipairs { "cancel", "purge" } do
    for obstacle, key in pairs { key = "x", hold = false } do
      it(("lets none start between two batches: %s, %s"):format(command, obstacle), function()
        local c <close> = start(key or nil)
        local count = 0
        local reply = {}
        repeat
          local selection = { kind = "plain", state = "queued", after = reply.next }
          reply = t.ok(tasks.command(c, command, selection))
          count = count + reply.count
          c:run_for(10)
        until not reply.next
        c:run_for(1000)
        t.eq({ count, controlled.list_starts(c) }, { 251, "first" })
      end)
    end
  end

  it("that is abandoned spares later submissions and retries", function()
    local c <close>, ids = start "x"
    local reply = t.ok(tasks.command(c, "cancel", { kind = "plain" }))
    table.sort(ids)
    t.gt(ids[#ids], reply.next)
    tasks.wait(c, ids[#ids], "canceled")
    t.ok(tasks.command(c, "retry", { id = ids[#ids] }))
    local new = submit(c, "plain", "x", {})
    tasks.wait(c, new, "done")
    t.eq(controlled.list_starts(c), ("first %s %s"):format(ids[#ids], new))
  end)

  it("of a submitter leaves the tasks of others alone [slow]", function()
    local c <close>, ids = start "x"
    tasks.submit_copies(c, 1900, { kind = "retried", delay_ms = 3600000 })
    t.ok(t.ok(tasks.command(c, "cancel", { owner = "shop" })).next)
    tasks.cancel(c, tasks.get(c, ids[1]).waits_for.id)
    tasks.wait(c, ids[250], "done", 60000)
    t.eq(tasks.count(c, "canceled"), 1)
  end)
end)
