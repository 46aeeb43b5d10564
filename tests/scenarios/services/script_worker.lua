-- The bundled worker script. failure_rule.lua has what it shares with other singletons.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local singleton = require "lib.singleton"

t.requires "sim" -- for c:program()

local URL = "http://127.0.0.1/"

-- Returns the settings of a worker that runs the program with the same name.
local function worker(name, settings)
  settings = settings or {}
  settings.name, settings.argv = name, settings.argv or { name }
  return settings
end

local function start(workers, programs, n)
  local c = t.cluster { n = n, scripts = { "bundled:worker" }, config = { workers = workers } }
  for name, behavior in pairs(programs) do
    c:program(name, behavior)
  end
  c:start()
  c:wait_leader()
  return c
end

local function set(c, key, value)
  t.ok(c:propose("kv", "set", { key = key, value = value }))
end

local function order(c, name, state)
  set(c, "mk.control/singleton/worker/" .. name .. "/order", { state = state })
end

local function problems(c, node)
  local causes = {}
  for i, problem in ipairs(t.ok(c:node(node):status()).problems) do
    causes[i] = problem.cause
  end
  return table.concat(causes, "\n")
end

local function entry_of(c, node)
  return t.ok(c:node(node):status()).apps[1].singletons[1]
end

local function list_nodes(c, name)
  local nodes = {}
  for i, run in ipairs(c:check_no_overlap { program = name }) do
    nodes[i] = run.node
  end
  return nodes
end

t.it(
  "a worker keeps running through a change of leader, and stops gracefully before it moves",
  function()
    local c <close> = start(
      { worker("a", { argv = { "a", "--port", "80" } }) },
      { a = { stop_ms = 3000 } }
    )
    local first = singleton.wait_for(c, "a")
    t.ok(c:transfer())
    c:run_for(1000)
    t.eq(
      { first.arguments, entry_of(c, first.node).pid, #c:programs "a" },
      { "--port 80", first.pid, 1 }
    )
    c:stop(first.node)
    singleton.wait_for(c, "a", first.node)
    t.eq(c:check_no_overlap({ program = "a" })[1].code, 0)
    c:check_token_order { program = "a" }
  end,
  { seeds = 10 }
)

t.it(
  "a worker that had stayed up restarts in place once in ten minutes, and then moves [slow]",
  function()
    local c <close> = start({ worker "a" }, {})
    local lifetimes_ms = { 3000, 601000, 15000, math.huge }
    c:program("a", function()
      return { run_ms = lifetimes_ms[#c:programs "a"], code = 1 }
    end)
    c:run_until(function()
      return c:programs("a")[4]
    end, 630000, "the fourth run")
    local runs = c:check_no_overlap { program = "a" }
    t.eq({ runs[2].node, runs[3].node }, { runs[1].node, runs[1].node })
    t.ne(runs[4].node, runs[1].node)
    for i = 2, 4 do
      t.le(runs[i].started_ms - runs[i - 1].ended_ms, 500)
    end
  end,
  { seeds = 1, timeout_ms = 700000 }
)

t.it("a worker that exits at its start moves at once, and only to permitted nodes", function()
  local c <close> = start({ worker("a", { nodes = { "n1", "n3" } }) }, { a = { run_ms = 100 } })
  c:run_until(function()
    return c:programs("a")[2]
  end, 5000, "the second run")
  t.eq(list_nodes(c, "a")[1] + list_nodes(c, "a")[2], 4)
end)

t.it("the remedy for a worker that keeps exiting points to its output [slow]", function()
  local c <close> = start({ worker "a" }, { a = { run_ms = 100, code = 1 } }, 1)
  local errors = 0
  for _ = 1, 50 do
    c:run_for(1000)
    for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
      t.match(problem.remedy, "moonkeeper apps logs")
      errors = errors + (problem.severity == "error" and 1 or 0)
    end
  end
  t.gt(errors, 30)
end)

t.it("a node that restarts does not pass a crashing worker off as healthy [slow]", function()
  local c <close> = start({ worker "a", worker "b" }, { a = { run_ms = 100, code = 1 }, b = {} })
  c:run_for(20000)
  for id = 1, 3 do
    c:crash(id, { host = true })
  end
  for id = 1, 3 do
    c:restart(id)
  end
  c:wait_leader()
  local function list_pending(node)
    return t.ok(c:node(node):status()).apps[1].pending_checks.names
  end
  for _ = 1, 128 do
    c:run_for(250)
    local texts = {}
    for id = 1, 3 do
      texts[id] = problems(c, id) .. table.concat(list_pending(id), "\n")
    end
    t.match(table.concat(texts), "worker/a")
  end
  t.eq({ list_pending(1), list_pending(2), list_pending(3) }, { {}, {}, {} })
end)

t.describe("a worker with a check", function()
  local function start_checked(settings)
    local c, server =
      t.cluster { scripts = { "bundled:worker" }, config = { workers = { settings } } }, {}
    c:program "a"
    c:http_server(URL, function(node)
      server[node.id] = true
      return { status = server.status or 503 }
    end)
    c:start()
    return c, server, singleton.wait_for(c, "a").node
  end

  t.it("is starting until it passes, and moves after `fall` failures [slow]", function()
    local c <close>, server, node = start_checked(worker("a", { fall = 3, check = { http = URL } }))
    c:run_for(5000)
    t.eq(entry_of(c, node).state, "starting")
    server.status = 200
    c:run_for(4000)
    t.eq(entry_of(c, node).has_stayed_up, true)
    for _, failing_ms in ipairs { 2000, 2000, 3100 } do
      t.eq(#c:programs "a", 1)
      t.eq(server[node % 3 + 1], nil, "a standby runs no check")
      server.status = 503
      c:run_for(failing_ms)
      server.status = 200
      c:run_for(2000)
    end
    t.ne(t.ok(list_nodes(c, "a")[2]), node)
  end)

  t.it("passes if the answer takes most of a long interval", function()
    local settings = worker("a", { interval_ms = 15000, start_ms = 20000, check = { http = URL } })
    local c <close> =
      t.cluster { n = 1, scripts = { "bundled:worker" }, config = { workers = { settings } } }
    c:program "a"
    c:http_server(URL, { latency_ms = 12000 })
    c:start()
    singleton.wait_for(c, "a")
    c:run_for(14000)
    t.eq(entry_of(c, 1).state, "running")
  end)

  t.it("has its output saved when the check begins to fail", function()
    local c <close> = t.cluster {
      n = 1,
      event_history = true,
      scripts = { "bundled:worker" },
      config = { workers = { worker("a", { fall = 1, check = { http = URL } }) } },
    }
    local status = 200
    c:program("a", { stderr = "out of connections\n" })
    c:http_server(URL, function()
      return { status = status }
    end)
    c:start()
    singleton.wait_for(c, "a")
    c:run_for(1500)
    status = 503
    c:run_for(1500)
    t.match(t.ok(c:node(1):eval 'return mk.fs.read ".mk-failure-output"'), "out of connections")
  end)

  for _, check_ms in ipairs { 0, 900 } do
    local moment = check_ms > 0 and "during a check" or "between checks"
    t.it("does not count a pause " .. moment .. " toward start_ms", function()
      local c <close>, _, node = start_checked(worker("a", { check = { http = URL } }))
      local ready_ms = c:now_ms() + 14000
      c:http_server(URL, function()
        c:run_for(check_ms)
        return { status = c:now_ms() < ready_ms and 503 or 200 }
      end)
      c:run_for(1500)
      c:pause(node)
      c:run_for(10000)
      c:resume(node)
      c:run_for(5000)
      t.eq({ #c:programs "a", entry_of(c, node).state }, { 1, "running" })
    end)
  end

  t.it("moves if it does not pass within start_ms [slow]", function()
    local c <close>, _, node =
      start_checked(worker("a", { start_ms = 3000, check = { http = URL } }))
    t.ge(singleton.wait_for(c, "a", node).started_ms - c:programs("a")[1].started_ms, 3000)
    c:run_for(500)
    t.match(problems(c, node), "status 503 %(raise start_ms")
  end)
end)

t.it("a long stop_ms does not delay the failover after a partition [slow]", function()
  local c <close> = start({ worker("a", { stop_ms = 600000 }) }, { a = { ignores_stop = true } })
  local node, failed_ms = singleton.wait_for(c, "a").node, c:now_ms()
  c:isolate(node)
  t.lt(singleton.wait_for(c, "a", node).started_ms - failed_ms, 20000)
  c:check_no_overlap { program = "a" }
end, { seeds = 10 })

t.it(
  "a worker is reported and delays a drain while it is stopping, even if it was removed [slow]",
  function()
    local c <close> = t.cluster {}
    local function deploy(...)
      return c:deploy("w", "bundled:worker", { config = { workers = { ... } }, trial_ms = 0 })
    end
    c:program("a", { stop_ms = 20000 })
    c:program "b"
    c:start()
    t.ok(deploy(worker("a", { stop_ms = 600000, nodes = { "n1" } }), worker "b"))
    local run = singleton.wait_for(c, "a")
    c:run_for(1000)
    local removal = mk.task.spawn(deploy, worker "b")
    c:run_until(function()
      return entry_of(c, 1).state == "stopping"
    end, 5000, "the stop")
    t.eq(entry_of(c, 1).pid, run.pid)
    t.match(select(2, c:drain(1, 1000)).message, "singleton worker/a is stopping")
    t.ok(removal:join())
    t.eq(c:programs("a")[1].code, 0)
  end,
  { timeout_ms = 200000 }
)

t.it("a worker that is stopping for a restart of its app is not reported as a problem", function()
  local c <close> = start({ worker("a", { stop_ms = 600000 }) }, { a = { stop_ms = 10000 } })
  local node = singleton.wait_for(c, "a").node
  local reload = mk.task.spawn(c.reload, c, node, { force = true })
  c:run_for(9000)
  t.eq(problems(c, node % 3 + 1), "")
  t.ok(reload:join())
end)

t.it("a worker waits for a process slot, which is reported but is not a failure [slow]", function()
  local c <close> = start({ worker "a" }, { a = {}, hog = {} }, 1)
  singleton.wait_for(c, "a")
  order(c, "a", "stopped")
  c:run_for(500)
  t.ok(c:deploy("filler", "tests/scenarios/scripts/filler.lua", { trial_ms = 0 }))
  t.ok(c:node(1):eval [[
    mk.emit "filler.start"
    repeat until not mk.exec.spawn({ "hog" }, { stdout = "drop", stderr = "drop" })
    return true
  ]])
  c:run_for(500)
  order(c, "a", nil)
  c:run_for(11000)
  t.match(problems(c, 1), "worker/a is not working .* waiting for a process slot")
  t.ok(c:remove_app "filler")
  c:run_for(3000)
  t.eq({ #c:programs "a", problems(c, 1), entry_of(c, 1).failure }, { 2, "" })
end)

t.it("a stopped worker does not keep its only node from being drained, nor start there", function()
  local c <close> = start({ worker("a", { nodes = { "n1" } }) }, { a = { stop_ms = 2000 } })
  singleton.wait_for(c, "a")
  order(c, "a", "stopped")
  t.ok(c:drain(1, 5000))
  t.ok(c:programs("a")[1].ended_ms)
  order(c, "a", nil)
  c:run_for(3000)
  t.eq(#c:programs "a", 1)
end)

t.it("a node with an outdated view of the orders does not start stopped work", function()
  local c <close> = start({ worker "b" }, { a = {}, b = {} }, 1)
  order(c, "a", "stopped")
  t.ok(c:node(1):eval [[
    require("moonkeeper.singleton.orders").get = function() return { version = 0 } end
    return mk.singleton("worker/a", function() mk.exec.run { "a" } end) and true
  ]])
  c:run_for(1000)
  t.eq(#c:programs "a", 0)
  order(c, "a", nil)
  singleton.wait_for(c, "a")
end)

t.it("a node that is partitioned after each start does not count as lost [slow]", function()
  local c <close> = start({ worker("a", { nodes = { "n1" } }) }, { a = {} })
  for number = 1, 7 do
    c:run_until(function()
      return c:programs("a")[number]
    end, 3000, "the start")
    c:isolate(1)
    c:pause(1)
    c:run_for(8000)
    c:resume(1)
    c:run_for(12000)
    c:heal()
  end
end, { timeout_ms = 200000 })

for _, delay_ms in ipairs { 0, 12000 } do
  t.it(
    ("a clean stop %d ms after the end of the quorum is not a loss [slow]"):format(delay_ms),
    function()
      local c <close> = start({ worker("a", { nodes = { "n1" } }) }, { a = {} })
      for number = 1, 6 do
        c:run_until(function()
          return c:programs("a")[number]
        end, 5000, "the start")
        c:run_for(500)
        t.eq(#t.ok(c:query("kv", "list", { prefix = "lock/singleton/worker/a/start=" })).items, 1)
        c:stop(3)
        c:stop(2)
        c:run_for(delay_ms)
        c:stop(1)
        c:start()
      end
    end,
    { timeout_ms = 300000 }
  )
end

t.it("a node deletes only its own records of past starts", function()
  local c <close> = start({ worker "a" }, { a = {} }, 1)
  singleton.wait_for(c, "a")
  local prefix = "lock/singleton/worker/a/start="
  set(c, prefix .. 1, { process = c:node(1):eval "mk.unstable.job.process_id()" })
  set(c, prefix .. 2, { process = "lost" })
  c:run_for(500)
  local function exists(token)
    return t.ok(c:query("kv", "get", { key = prefix .. token })).value ~= nil
  end
  t.eq({ exists(1), exists(2) }, { false, true })
  c:run_for(10000)
  t.eq(t.ok(c:query("kv", "list", { prefix = prefix })).items, {})
end)

t.it("malformed records neither fail the app nor stop the worker", function()
  local c <close> = start({ worker "a" }, { a = {} }, 1)
  local odd = { state = {}, reset = 0 / 0, token = {}, due_ms = "x", process = {} }
  for _, value in ipairs { 7, "text", odd } do
    for _, key in ipairs {
      "mk.control/singleton/worker/a/order",
      "mk.control/singleton/worker/a/reset",
      "mk.control/singleton/worker/a",
      "mk.control/worker/worker/a",
      "lock/singleton/worker/a/start=1",
      "lock/singleton/worker/a/start=99999999999999999999",
    } do
      set(c, key, value)
    end
    t.ok(c:reload(1, { force = true }))
    c:run_for(3000)
    t.eq({ entry_of(c, 1).state, problems(c, 1) }, { "running", "" })
  end
end)

t.it(
  "workers and services that release 0.4 has stopped stay stopped until they are started [slow]",
  function()
    local c <close> = t.cluster {}
    c:program "a"
    c:start()
    c:wait_leader()
    local record =
      { state = "stopped", user = "ann", undo = "workers start a --prefix p", action = "stopped" }
    set(c, "mk.control/worker/p/a", record)
    set(c, "mk.control/service/web", record)
    set(c, "mk.control/service/db", { state = "unmanaged", token = 5 })
    t.ok(
      c:deploy(
        "w",
        "bundled:worker",
        { config = { prefix = "p", workers = { worker "a" } }, trial_ms = 1000 }
      )
    )
    local states = {}
    for _, item in ipairs(t.ok(c:query("kv", "list", { prefix = "mk.control/" })).items) do
      states[item.key:sub(#"mk.control/" + 1)] = item.value.state
    end
    t.eq(states, {
      ["singleton/p/a/order"] = "stopped",
      ["singleton/service/web/order"] = "stopped",
      ["service/db"] = "unmanaged",
    })
    t.eq(#c:programs "a", 0)
    set(c, "mk.control/singleton/p/a/order", {})
    singleton.wait_for(c, "a")
  end
)

t.it(
  "a healthy worker recovers although a neighbor keeps crashing their only node [slow]",
  function()
    local c <close> = start({ worker "good", worker "poison" }, { good = {}, poison = {} }, 1)
    local crashes, good_ms = 0, 0
    local function step()
      c:run_for(200)
      local runs = c:programs "poison"
      if runs[crashes + 1] then
        c:run_for(500)
        c:crash(1, { auto_restart = true })
        crashes = crashes + 1
      end
      runs = c:programs "good"
      if runs[1] and not runs[#runs].ended_ms then
        good_ms = good_ms + 200
      end
    end
    for _ = 1, 3000 do
      step()
    end
    t.le(crashes, 9)
    -- Only random delays separate the workers. With up to a tenth of the seeds, that takes the
    -- longest delay.
    for _ = 1, 3000 do
      if good_ms < 300000 then
        step()
      end
    end
    t.ge(good_ms, 300000)
  end,
  { seeds = 5, timeout_ms = 2000000 }
)

t.it("100 workers are spread over the nodes, and survive a drain [slow]", function()
  local workers = {}
  for i = 1, 100 do
    workers[i] = worker("w" .. i, { argv = { "w", tostring(i) } })
  end
  local c <close> = start(workers, { w = {} })
  local function count_running()
    local counts = { 0, 0, 0 }
    for _, run in ipairs(c:programs "w") do
      if not run.ended_ms then
        counts[run.node] = counts[run.node] + 1
      end
    end
    return counts
  end
  c:run_for(3000)
  t.eq(#c:programs "w", 100)
  t.le(math.max(table.unpack(count_running())), 40)
  t.ok(c:drain(1))
  c:run_for(500)
  local counts = count_running()
  t.eq({ counts[1], counts[2] + counts[3], problems(c, 2) }, { 0, 100, "" })
end)

t.it("an invalid or removed setting is reported by name [slow]", function()
  local function failure(...)
    local c <close> =
      t.cluster { n = 1, scripts = { "bundled:worker" }, config = { workers = { ... } } }
    c:allow_errors "config"
    c:start()
    c:wait_leader()
    c:run_until(function()
      return c:node(1):status().apps[1].state == "failed"
    end, 2000)
    return c:node(1):status().apps[1].error
  end
  t.match(failure { name = "a", argvs = { "a" } }, "workers%[1%]%.argvs'; did you mean 'argv'")
  t.match(failure { name = "a", argv = {} }, "workers%[1%]%.argv must have at least 1")
  t.match(failure(worker "a/b"), "name must contain only letters")
  t.match(failure(worker("a", { stop_signal = "FOO" })), "stop_signal must be one of TERM")
  t.match(failure(worker("a", { check = {} })), "exactly one of http and argv")
  t.match(failure(worker("a", { check = { http = "u" } })), "must be a URL")
  t.match(failure(worker("a", { env = { ["A=B"] = "" } })), "env: invalid variable name 'A=B'")
  t.match(failure(worker "a", worker "a"), "workers%[2%]%.name must be unique")
end)

t.describe("the API documentation example", function()
  t.it("runs unmodified", function()
    local c <close> = t.cluster {
      n = 3,
      scripts = { "tests/scenarios/scripts/api_worker.lua" },
      config = { worker = { argv = { "web" } } },
    }
    c:program("web", { stop_ms = 2000 })
    c:start()
    local first = singleton.wait_for(c, "web")
    c:run_for(100)
    c:stop(first.node)
    singleton.wait_for(c, "web", first.node)
    t.eq(c:check_no_overlap({ program = "web" })[1].code, 0)
  end, { seeds = 5 })
end)

t.it("workers are spread while their preferred node is down, and then return [slow]", function()
  local workers = {}
  for i = 1, 12 do
    workers[i] = worker("w" .. i, { argv = { "serve" }, prefer = { "n" .. i % 3 + 1 } })
  end
  local c <close> = start(workers, { serve = {} }, 3)
  local function count_after(ms)
    c:run_for(ms)
    local counts = { 0, 0, 0 }
    for _, run in ipairs(c:programs "serve") do
      if not run.ended_ms then
        counts[run.node] = counts[run.node] + 1
      end
    end
    return counts
  end
  t.eq(count_after(15000), { 4, 4, 4 })
  c:crash(1, { host = true })
  t.eq(count_after(25000), { 0, 6, 6 })
  c:restart(1)
  t.eq(count_after(15000), { 4, 4, 4 })
  for _, settings in ipairs(workers) do
    settings.prefer = { "n1" }
  end
  for id = 1, 3 do
    t.ok(c:reload(id, { scripts = { "bundled:worker" }, config = { workers = workers } }))
  end
  t.eq(count_after(5000), { 12, 0, 0 })
end, { seeds = 10, timeout_ms = 200000 })

t.it("a move succeeds although its target misses the first inquiry [slow]", function()
  local c <close> = start({ worker("w", { prefer = { "n1" } }) }, { w = {} }, 3)
  c:run_for(3000)
  local target = c:wait_leader().id == 2 and 3 or 2
  c:pause(target)
  set(c, "mk.control/singleton/worker/w", { token = entry_of(c, 1).token, node = "n" .. target })
  c:run_for(600)
  c:resume(target)
  c:run_for(2000)
  t.eq(entry_of(c, 1).holder, "n" .. target)
end)

t.it("a preferred node that is not a member is one warning until it is corrected [slow]", function()
  local prefer = { "n1", "m2" }
  local workers = { worker("a", { prefer = prefer }), worker("b", { prefer = prefer }) }
  local c <close> = start(workers, { a = {}, b = {} }, 1)
  c:run_for(2000)
  t.eq(problems(c, 1), 'app "worker": singleton worker/a prefers m2, which is not a member')
  prefer[2] = nil
  t.ok(c:reload(1, { scripts = { "bundled:worker" }, config = { workers = workers } }))
  c:run_for(2000)
  t.eq(problems(c, 1), "")
end)

for _, case in ipairs {
  { name = "until one passes", ready_at = 3, seconds = { 0, 1, 2, 8 } },
  { name = "for start_ms, which cannot fail it", ready_at = 5, seconds = { 0, 1, 2, 3, 8 } },
} do
  t.it("a starting worker gets extra checks " .. case.name, function()
    local settings =
      { check = { argv = { "check" } }, interval_ms = 8000, start_ms = 3500, fall = 1 }
    local c <close> = t.cluster {
      n = 1,
      scripts = { "bundled:worker" },
      config = { workers = { worker("a", settings) } },
    }
    local seconds, first_ms = {}, nil
    c:program("a", { run_ms = math.huge })
    c:program("check", function()
      first_ms = first_ms or c:now_ms()
      table.insert(seconds, (c:now_ms() - first_ms + 500) // 1000)
      return { code = #seconds >= case.ready_at and 0 or 1, run_ms = 1 }
    end)
    c:start()
    c:run_until(function()
      return #seconds == case.ready_at
    end, 15000)
    c:run_for(500)
    t.eq(entry_of(c, 1).state, "running")
    c:run_for(first_ms + 10000 - c:now_ms())
    t.eq(seconds, case.seconds)
    t.eq(#list_nodes(c, "a"), 1)
  end)
end
