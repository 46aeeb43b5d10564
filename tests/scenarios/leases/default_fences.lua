-- A write that names no fence is never applied after a write of the work's successor.
local mk = require "moonkeeper"
local source_app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

local function list_values(c, key)
  return t.ok(c:wait_leader():eval(
    [[
    local values = {}
    local watch <close> = mk.kv.watch(..., { from_index = 1 })
    for change in function() return (watch:next(100)) end do values[#values + 1] = change.value end
    return values]],
    key
  ))
end

local function read_log(node)
  local source = 'return require("moonkeeper.core").request("app_logs", mk.info().id, "app")'
  return mk.json.encode(t.ok(node:eval(source)))
end

local function join_notes(c)
  return table.concat(source_app.list_notes(c), " ")
end

t.describe("a counter never goes back", function()
  local COUNT = [[
    local function step()
      local n, err = mk.kv.get "n"
      assert(not err, err)
      assert(mk.kv.set("n", (n or 0) + 1, { timeout_ms = 60000 }))
    end
    local function count()
      while true do
        step()
        mk.task.sleep(300)
      end
    end
    local function lock() return mk.lock.with("count", { ttl_ms = 5000 }, count) end
  ]]

  for name, source in pairs {
    ["in leader-only work"] = 'mk.while_leader("count", count)',
    ["in a singleton [slow]"] = 'mk.singleton("count", count, { ttl_ms = 5000 })',
    ["under a lock [slow]"] = "mk.task.spawn(lock)",
    ["under a lock in leader-only work [slow]"] = 'mk.while_leader("count", lock)',
    ["in a subscription [slow]"] = 'mk.kv.subscribe("count", "go", count) mk.task.spawn(mk.kv.set, "go", 1)',
  } do
    t.it(name, function()
      local c <close> = source_app.start(COUNT .. source, {}, 3)
      c:run_for(2000)
      c:inject({ fault = "partition", at = "app:4", point = "before", for_ms = 9000 }):wait()
      c:run_for(8000)
      local values = list_values(c, "n")
      t.gt(#values, 20)
      for i, value in ipairs(values) do
        t.eq(value, i)
      end
    end)
  end
end)

-- A lock does not notice for a second that its key has been deleted. The writes in that time show
-- which holder fences them.
t.describe("the fence of a write", function()
  local PROLOGUE = [[
    local queue = mk.queue "jobs"
    local function depose(holder) assert(mk.kv.delete(holder.key, { fence = false })) end
    local function outcome(result, err) return result and "ok" or err.code end
    local function write(opts) note(outcome(mk.kv.set("k", 1, opts))) end
  ]]

  local function run(source)
    local c <close> = source_app.start(PROLOGUE .. source, { talk = { stdout = "x", run_ms = 50 } })
    c:run_for(300)
    return join_notes(c)
  end

  t.it("applies to every kind of write", function()
    t.eq(
      run [[
      queue:define("job", function() end)
      mk.task.spawn(function()
        local machine = assert(mk.machine.load "refusing.sm.lua")
        mk.lock.with("x", function(lock)
          depose(lock)
          write()
          note(outcome(mk.kv.create("k/", 1)))
          note(outcome(mk.kv.delete "k"))
          note(outcome(mk.kv.delete_range "k/"))
          note(outcome(mk.kv.txn {}))
          note(outcome(mk.raft.propose("kv", "set", { key = "k", value = 1 })))
          note(outcome(machine:propose("accept", {})))
          note(outcome(queue:submit "job"))
          note(outcome(queue:submit("job", nil, { fence = false })))
        end)
      end)]],
      ("fenced "):rep(8) .. "ok"
    )
  end)

  t.it("applies to the cancellation and the retry of a task", function()
    t.eq(
      run [[
      queue:define("job", idle)
      mk.task.spawn(function()
        local id = assert(queue:submit("job", nil, { delay_ms = 60000 }))
        local former = mk.lock.with("x", function(lock)
          depose(lock)
          note(outcome(queue:cancel(id)))
          note(outcome(queue:cancel(id, { fence = false })))
          note(outcome(queue:retry(id)))
          note(queue:get(id).state)
          note(outcome(queue:retry(id, { fence = false })))
          return { key = lock.key, token = lock.token }
        end)
        note(outcome(queue:retry(id, { fence = former })))
        note(select(2, pcall(queue.retry, queue, id, { fenced = true })):match "unknown option")
      end)]],
      "fenced ok fenced canceled ok fenced unknown option"
    )
  end)

  for _, case in ipairs {
    { "fenced", "a task", "mk.task.spawn(write)" },
    { "fenced", "a timer", "mk.timer.after(0, write)" },
    { "fenced", "a block", "mk.task.map({ {} }, 1, write)" },
    { "fenced", "on_output", 'mk.exec.run({ "talk" }, { on_output = function() write() end })' },
    { "fenced", "a deferred function of map", "mk.task.map({ write }, 1, mk.task.defer)" },
    {
      "fenced",
      "a task of on_output",
      'mk.exec.spawn({ "talk" }, { on_output = function() mk.task.spawn(write) end })',
    },
    { "fenced", "an acquired lock", 'local _ <close> = mk.lock.acquire "y" write()' },
    {
      "fenced",
      "a lock that is given the holder",
      'mk.lock.with("y", function() write { fence = held } end)',
    },
    { "fenced", "a lock", 'mk.lock.with("y", function() write() end)' },
    { "ok", "fence = false", "write { fence = false }" },
    {
      "fenced",
      "another fence",
      'local lock <close> = mk.lock.acquire "y" write { fence = lock }',
    },
    { "ok", "a daemon", "mk.task.spawn_daemon(write)" },
    { "ok", "a monitor", "mk.health.monitor(function() write() return {} end)" },
    { "ok", "prepare", 'mk.singleton("s", idle, { prepare = write, check = mk.info })' },
    { "ok", "a lease", "note(outcome(mk.lease.grant(1000)))" },
  } do
    local expected, name, source = table.unpack(case)
    t.it(("in a former holder is %s with %s"):format(expected, name), function()
      local template = [[
        mk.while_leader("outer", function()
          mk.lock.with("x", function(held)
            depose(held)
            %s
            idle()
          end)
        end)]]
      t.eq(run(template:format(source)), expected)
    end)
  end

  -- A state machine sees the fence of leader-only work, and no other.
  t.it("applies in a hook that ends with the work", function()
    t.eq(
      run [[
      local fences = assert(mk.machine.load "fences.sm.lua")
      mk.while_leader("outer", function()
        local token = assert(fences:propose "show")
        mk.on("my.go", function() note(tostring(token > 0 and fences:propose "show" == token)) end)
        mk.emit "my.go"
      end)]],
      "true"
    )
  end)

  t.it("is not that of the work in which the queue of a run was defined", function()
    t.eq(
      run [[
      mk.task.spawn(mk.lock.with, "x", function(held)
        depose(held)
        queue:define("job", { run = function() write() end, exclusive = false })
        queue:submit("job", nil, { fence = false })
        idle()
      end)]],
      "ok"
    )
  end)

  t.it("is none in a singleton that is not exclusive [slow]", function()
    local c <close> = source_app.start(PROLOGUE .. [[
      mk.singleton("x", function()
        mk.task.sleep(20000)
        write()
      end, { exclusive = false, ttl_ms = 5000, prefer = { "n1" } })]], {}, 3)
    c:run_for(5000)
    c:isolate(1)
    c:run_for(15000)
    c:heal()
    c:run_for(3000)
    t.eq(list_values(c, "k"), { 1 })
  end)
end)

t.it("an idempotency key applies a write once across runs of the work", function()
  local c <close> = source_app.start [[
    mk.task.spawn(function()
      for _ = 1, 2 do
        note(assert(mk.lock.with("x", function()
          return mk.kv.create("k/", 1, { idempotency_key = "once" })
        end)))
      end
    end)]]
  local notes = source_app.list_notes(c)
  t.eq(notes, { notes[1], notes[1] })
end)

t.describe("a deferred function", function()
  local STOP = [[
    local function work()
      mk.task.defer(function()
        local _, err = mk.kv.set("stopped", true)
        note(err and ("%s/%s"):format(err.code, err.reason) or "ok")
      end)
      note(mk.info().id)
      idle()
    end
    local function lock() mk.lock.with("x", work) end
  ]]

  for name, case in pairs {
    ["leader-only work"] = { 'mk.while_leader("x", work)', "not_leader" },
    ["a lock in leader-only work [slow]"] = { 'mk.while_leader("x", lock)', "not_leader" },
    ["a singleton [slow]"] = { 'mk.singleton("x", work)', "not_holder" },
  } do
    local function start()
      local c = source_app.start(STOP .. case[1], {}, 3)
      local id = c:run_until(function()
        return source_app.list_notes(c)[1]
      end, 10000)
      return c, c:node(tonumber(id:sub(2)))
    end

    local function expect_outcome(c, outcome)
      c:run_until(function()
        return join_notes(c):find "ok" or join_notes(c):find "/"
      end, 40000)
      t.match(join_notes(c), outcome)
    end

    for stop, act in pairs {
      drain = function(c, node)
        c:drain(node.id)
      end,
      shutdown = function(c, node)
        c:stop(node.id)
      end,
      reload = function(_, node)
        node:reload { force = true }
      end,
    } do
      t.it(("can write during a %s of %s"):format(stop, name), function()
        local c <close>, node = start()
        act(c, node)
        expect_outcome(c, "ok")
      end)
    end

    t.it("is told of fence = false after the loss of " .. name, function()
      local c <close>, node = start()
      c:isolate(node.id)
      expect_outcome(c, "fenced/" .. case[2])
      c:heal()
      t.match(read_log(node), 'pass fence = false",[^}]*"line":"app:3"')
    end)
  end
end)

t.describe("a write with forward = false", function()
  local function write(node, opts)
    opts.timeout_ms = 30000
    return mk.task.spawn(function()
      local _, err = node:propose("kv", "set", { key = "owner", value = "old" }, opts)
      return err and err.code or "ok"
    end)
  end

  local function depose(c, old)
    local new = c:wait_leader(5000, { among = { old.id % 3 + 1, (old.id + 1) % 3 + 1 } })
    t.ok(new:propose("kv", "set", { key = "owner", value = "new" }))
    c:heal()
    c:run_for(2000)
  end

  t.it("fails with outcome_unknown when its node stops leading", function()
    local c <close> = source_app.start("", {}, 3)
    local old = c:wait_leader()
    c:isolate(old.id)
    local writes = {
      write(old, { forward = false }),
      write(old, { forward = false, idempotency_key = "a" }),
      write(old, { forward = false, idempotency_key = "a" }),
    }
    depose(c, old)
    for _, task in ipairs(writes) do
      t.eq(task:join(), "outcome_unknown")
    end
    t.eq(list_values(c, "owner"), { "new" })
  end)

  t.it("fails with not_leader if it was not appended", function()
    local c <close> = source_app.start("", {}, 3)
    local delayed = write(c:wait_leader(), { forward = false, batchable = true })
    c:run_for(10)
    c:transfer()
    t.eq({ delayed:join(), list_values(c, "owner") }, { "not_leader", {} })
  end)

  t.it("does not take along a retry that may be forwarded", function()
    local c <close> = source_app.start("", {}, 3)
    local old = c:wait_leader()
    c:isolate(old.id)
    local first = write(old, { forward = false, idempotency_key = "a" })
    local retry = write(old, { idempotency_key = "a" })
    depose(c, old)
    t.eq({ first:join(), retry:join() }, { "outcome_unknown", "ok" })
  end)
end)

t.describe("the hook of a deposed leader", function()
  -- The first leader is cut off before it writes. The wait decides whether it has stepped down by
  -- then.
  local function depose(condition, event, body, wait_ms)
    local source = [[
      local function write(opts) assert(mk.kv.set("leader", mk.info().id, opts)) end
      mk.on(%q, function(ev)
        if not (%s) then return end
        mk.task.sleep(ev.term == 1 and %d or 0)
        %s
      end)]]
    local c = source_app.start(source:format(event, condition, wait_ms, body), {}, 3)
    local old = c:wait_leader()
    c:isolate(old.id)
    c:run_for(4000)
    c:heal()
    c:run_for(3000)
    return c, old
  end

  for name, case in pairs {
    leader_elected = { "ev.is_self", "leader_elected", "write()", 600 },
    ["leader_ready [slow]"] = { "true", "leader_ready", "mk.task.spawn(write)", 600 },
    ["role_change [slow]"] = { 'ev.to == "leader"', "role_change", "write()", 3500 },
    ["a lock [slow]"] = {
      "true",
      "leader_ready",
      'mk.lock.with("x", function() write() end)',
      3500,
    },
  } do
    t.it("neither overwrites its successor nor fails: " .. name, function()
      local c <close>, old = depose(table.unpack(case))
      t.eq(list_values(c, "leader"), { "n" .. c:wait_leader().id })
      t.eq({ c:events { name = "error" }, t.ok(old:status()).problems }, { {}, {} })
      t.match(read_log(old), "hook failed after its node had stopped leading")
    end)
  end

  for _, opts in ipairs { "{ fence = false }", "{ forward = true }" } do
    t.it(("can still write with %s [slow]"):format(opts), function()
      local c <close>, old = depose("true", "leader_ready", "write " .. opts, 3500)
      t.eq(list_values(c, "leader"), { "n" .. c:wait_leader().id, "n" .. old.id })
    end)
  end

  for name, cleanup in pairs {
    ["a deferred function"] = "release()",
    ["a task of a deferred function [slow]"] = "mk.task.spawn(release)",
    ["a lock in a deferred function [slow]"] = 'mk.lock.with("x", release)',
  } do
    t.it("can release its claim after a transfer in " .. name, function()
      local source = [[
        local function release() assert(mk.kv.delete "claim") end
        mk.on("leader_ready", function(ev)
          if ev.term > 1 then return end
          assert(mk.kv.set("claim", true, { if_version = 0 }))
          mk.task.defer(function() %s end)
          mk.task.sleep(3000)
          note(select(2, mk.kv.set("late", true)).code)
        end)]]
      local c <close> = source_app.start(source:format(cleanup), {}, 3)
      t.ok(c:transfer())
      c:run_for(4000)
      t.eq(join_notes(c), "not_leader")
      t.eq(t.ok(c:query("kv", "list", { prefix = "claim" })).items, {})
    end)
  end

  -- Runs `body` in a hook that outlasts its leadership. Returns the errors that are reported.
  local function list_errors(body)
    local source = [[
      local function outlast() mk.task.sleep(3000) end
      local function write() outlast() assert(mk.kv.set("late", true)) end
      local function fail() mk.task.sleep(10) error("cleanup", 0) end
      local function defer(fn, next_step) mk.task.defer(fn) return (next_step or outlast)() end
      local function succeed() mk.task.sleep(10) end
      mk.on("leader_ready", function(ev)
        if ev.term == 1 then %s end
      end)]]
    local c <close> = source_app.start(source:format(body), {}, 3)
    local old = c:wait_leader()
    t.ok(c:transfer())
    c:run_for(4000)
    local errors = c:events { name = "error" }
    t.eq(#t.ok(old:status()).problems, #errors)
    return errors
  end

  for name, body in pairs {
    ["a deferred function"] = "defer(fail)",
    ["a deferred function after a rejected write"] = "defer(fail, write)",
    ["a task of a deferred function"] = "defer(function() mk.task.spawn(fail) end)",
    ["a block in a deferred function"] = "defer(function() mk.task.scope(fail) end)",
    ["a deferred function of a task"] = "mk.task.spawn(defer, fail)",
    ["a deferred function of a block"] = "mk.task.with_timeout(9000, defer, fail)",
    ["a deferred function of a map"] = "mk.task.map({ 1 }, 1, function() defer(fail) end)",
    ["a deferred function under a lock"] = 'mk.lock.with("x", function() defer(fail) end)',
    ["a deferred function after a failed task"] = "mk.task.spawn(write) defer(fail, idle)",
  } do
    t.it(("reports the error of %s [slow]"):format(name), function()
      local errors = list_errors(body)
      t.eq(#errors, 1)
      t.match(errors[1].message, "cleanup")
    end)
  end

  for name, body in pairs {
    ["its function"] = "defer(succeed, write)",
    ["a task"] = "mk.task.spawn(write) defer(succeed)",
    ["a block"] = "mk.task.defer(succeed) mk.task.with_timeout(9000, defer, succeed, write)",
    ["a task of a scope"] = "mk.task.scope(function() mk.task.spawn(write) defer(succeed) end)",
    ["its result"] = 'defer(succeed) return mk.kv.set("late", true)',
  } do
    t.it(("reports no rejected write of %s before its cleanup [slow]"):format(name), function()
      t.eq(list_errors(body), {})
    end)
  end

  t.it("is told to move a write from a <close> handler to a deferred function [slow]", function()
    local source = [[
      local function release() mk.kv.delete "claim" end
      mk.on("leader_ready", function()
        local _ <close> = setmetatable({}, { __close = release })
        mk.task.sleep(3000)
      end)]]
    local c <close> = source_app.start(source, {}, 3)
    local old = c:wait_leader()
    t.ok(c:transfer())
    c:run_for(4000)
    t.match(read_log(old), 'use mk.task.defer instead of <close>[^}]*"line":"app:1"')
  end)

  t.it("cannot write when its node leads again [slow]", function()
    local c <close> = source_app.start(
      [[
      mk.on("leader_ready", function(ev)
        mk.task.sleep(ev.term == 1 and 3000 or 0)
        assert(mk.kv.set("term", ev.term))
      end)]],
      {},
      3
    )
    local first = c:wait_leader()
    c:transfer()
    c:run_for(100)
    c:transfer(first.id)
    c:run_for(4000)
    t.eq(list_values(c, "term"), { 2, 3 })
  end)

  t.it("does not fail the singleton that has registered it [slow]", function()
    local c <close> = source_app.start(
      [[
      mk.singleton(mk.info().id, function()
        note "start"
        mk.on("leader_ready", function()
          mk.task.spawn(function() mk.task.sleep(1000) assert(mk.kv.set("k", 1)) end)
        end)
      end)]],
      {},
      3
    )
    c:run_for(3000)
    c:transfer()
    c:run_for(100)
    c:transfer()
    c:run_for(5000)
    t.eq({ join_notes(c), #list_values(c, "k") }, { "start start start", 1 })
  end)
end)

t.it("the hooks of a follower can write, and those of the leader can fail", function()
  local c <close> = source_app.start(
    [[
    mk.on("leader_elected", function(ev)
      assert(mk.kv.create("seen/", true))
      assert(not ev.is_self, "planted")
    end)]],
    {},
    3
  )
  t.ge(#t.ok(c:query("kv", "list", { prefix = "seen/" })).items, 3)
  t.match(c:events({ name = "error" })[1].message, "planted")
end)
