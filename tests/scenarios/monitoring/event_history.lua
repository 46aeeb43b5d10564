-- Tests of the event history: causes of leader changes, other event sources, limits and
-- persistence.
local cron = require "lib.cron"
local tasks = require "lib.tasks"
local t = require "moonkeeper.test"

local DEPLOYED = "tests/scenarios/scripts/deployed"

local function start(options)
  t.requires "sim"
  options = options or {}
  options.event_history = true
  local c = t.cluster(options)
  c:start()
  local leader = c:wait_leader(10000)
  c:run_for(1000)
  return c, leader, c:node(leader.id % c.n + 1)
end

local function name_of(node)
  return "n" .. node.id
end

-- Returns the events in a node's history whose fields match the values in `wanted`.
local function find(node, wanted)
  local found = {}
  for _, event in
    ipairs(t.ok(node:eval 'return require("moonkeeper.core").request "events"').events)
  do
    local matches = true
    for name, value in pairs(wanted) do
      matches = matches and event[name] == value
    end
    if matches then
      found[#found + 1] = event
    end
  end
  return found
end

local function wait_for(c, node, wanted)
  for _ = 1, 60 do
    local found = find(node, wanted)
    if found[1] then
      return found[#found]
    end
    c:run_for(500)
  end
  local messages = {}
  for i, event in ipairs(find(node, {})) do
    messages[i] = event.message
  end
  t.fail("the event did not occur; the history is:\n" .. table.concat(messages, "\n"))
end

t.describe("event history", function()
  local faults = {
    {
      "crash",
      "a process crash",
      function(c, id)
        c:crash(id)
      end,
    },
    {
      "transfer",
      "a transfer",
      function(c, id)
        t.ok(c:transfer(id % 3 + 1))
      end,
    },
    {
      "transfer",
      "a shutdown",
      function(c, id)
        c:stop(id)
      end,
    },
    {
      "disk",
      "a stalled disk",
      function(c, id)
        c:disk(id, "stall", { ms = 20000 })
        t.ok(c:propose("kv", "set", { key = "a", value = 1 }))
      end,
    },
    {
      "pause",
      "a pause",
      function(c, id)
        c:pause(id)
      end,
      function(c, id)
        c:resume(id)
      end,
    },
    {
      "network",
      "a partition",
      function(c, id)
        c:isolate(id)
      end,
      function(c)
        c:heal()
      end,
    },
    {
      "crash",
      "a host crash",
      function(c, id)
        c:crash(id, { host = true })
      end,
      function(c, id)
        c:restart(id)
      end,
    },
  }
  for _, case in ipairs(faults) do
    local cause, description, inject, repair = table.unpack(case)
    t.it(("reports %s with the cause %s"):format(description, cause), function()
      local c <close>, leader, other = start()
      inject(c, leader.id)
      if repair then
        wait_for(
          c,
          other,
          { kind = "leader_elected", previous = name_of(leader), cause = "unknown" }
        )
        repair(c, leader.id)
      end
      wait_for(c, other, { kind = "leader_elected", previous = name_of(leader), cause = cause })
      c:run_for(2000)
      t.eq(
        #find(other, { previous = name_of(leader), cause = cause }),
        1,
        "the cause must not change again"
      )
    end)
  end

  t.it("does not report a crash when a leader shuts down without a successor", function()
    local c <close>, node = start { n = 1 }
    c:stop(1)
    c:run_for(1000)
    c:restart(1)
    t.eq(wait_for(c, node, { kind = "leader_elected", previous = "n1" }).cause, "transfer")
  end)

  t.it("blames the loss of a majority on a shutdown only if that alone explains it", function()
    local c <close>, leader, other = start()
    local third = other.id % 3 + 1
    c:stop(other.id)
    c:stop(third)
    t.eq(wait_for(c, leader, { kind = "leader_lost", cause = "shutdown" }).severity, "info")
    c:start(other.id)
    leader = c:wait_leader()
    c:run_for(1000)
    c:isolate(leader.id)
    wait_for(c, leader, { kind = "leader_lost", cause = "network" })
  end)

  t.it("reports a leader whose host has failed together with that of a follower", function()
    local c <close>, leader, other = start()
    c:crash(other.id, { host = true })
    c:crash(leader.id, { host = true })
    c:run_for(10000)
    c:restart(leader.id)
    c:restart(other.id)
    for _, node in ipairs(c:nodes()) do
      local loss = wait_for(c, node, { kind = "leader_lost", cause = "crash" })
      t.eq(loss.nodes, { name_of(leader) })
    end
  end)

  t.it("reports no loss if only a follower that was cut off has waited long [slow]", function()
    local c <close>, leader, other = start { n = 5 }
    c:isolate(other.id)
    c:run_for(2000) -- too short for the leader to report that
    c:crash(leader.id, { host = true })
    c:run_for(10000)
    c:heal()
    wait_for(c, other, { kind = "leader_elected", previous = name_of(leader) })
    c:run_for(2000)
    t.eq(find(other, { kind = "leader_lost" }), {})
  end)

  t.it("does not take a follower's isolation for the loss of the leader [slow]", function()
    local c <close>, leader, other = start()
    c:isolate(other.id)
    c:run_for(10000)
    t.eq(find(other, { kind = "leader_lost" }), {})
    -- The leader outlives the follower's timeout, and nobody witnesses its end.
    for id = 1, 3 do
      if id ~= other.id then
        c:crash(id, { host = true })
        c:restart(id)
      end
    end
    c:heal()
    wait_for(c, other, { kind = "leader_elected", previous = name_of(leader) })
    c:run_for(2000)
    t.eq(find(other, { kind = "leader_lost" }), {})
  end)

  t.it("does not report a crash when a node is elected during its shutdown and exits", function()
    local records = {
      { kind = "first_term", subject = "n1", term = 1, stopped = true },
      { kind = "leader_elected", subject = "n1", term = 2 },
      { kind = "leader_lost", subject = "n1", term = 2, cause = "crash" }, -- the exit proof
      { kind = "leader_elected", subject = "n2", term = 3 },
    }
    for i, record in ipairs(records) do
      record.id, record.source, record.node, record.time_ms = tostring(i), "leader", "n2", i
    end
    t.eq(require("moonkeeper.apps.history.timeline").build(records)[2].cause, "transfer")
  end)

  t.it("reports a crash that follows a graceful restart in the same term [slow]", function()
    local c <close>, leader, other = start()
    c:stop(other.id)
    c:run_for(1000)
    c:restart(other.id)
    c:run_for(1000)
    t.ok(c:transfer(other.id))
    c:run_for(1000)
    c:crash(other.id)
    t.eq(wait_for(c, leader, { kind = "leader_elected", previous = name_of(other) }).cause, "crash")
  end)

  t.it("tells a crash from a power cut and from a shutdown [slow]", function()
    local c <close>, node = start { n = 1 }
    local function restart()
      c:restart(1)
      c:run_for(3000)
      return { #find(node, { kind = "node_crashed" }), #find(node, { kind = "node_interrupted" }) }
    end
    c:crash(1)
    t.eq(restart(), { 1, 0 })
    c:crash(1, { host = true })
    t.eq(restart(), { 1, 1 })
    t.match(find(node, { kind = "node_interrupted" })[1].message, "lost power")
    c:stop(1)
    t.eq(restart(), { 1, 1 })
  end)

  t.it("is available without a quorum and includes the nodes that are down [slow]", function()
    local c <close>, leader, other = start()
    other:eval 'mk.history.record("custom", "last words")'
    wait_for(c, leader, { message = "last words" })
    for id = 1, 3 do
      if id ~= leader.id then
        c:crash(id, { host = true })
      end
    end
    wait_for(c, leader, { kind = "leader_lost", subject = name_of(leader), cause = "network" })
    wait_for(c, leader, { kind = "problem", code = "no_quorum", severity = "critical" })
    t.eq(find(leader, { message = "last words" })[1].nodes, { name_of(other) })
  end)

  t.it(
    "returns an event to the node that recorded it and lost it in a crash [slow]",
    function() -- swarm seed 761
      local c <close>, leader, author = start()
      local witness = c:node(author.id % 3 + 1)
      c:run_for(5000)
      c:partition({ leader.id }, { author.id, witness.id })
      author:eval 'mk.history.record("custom", "unsaved")'
      c:run_for(300) -- The record is sent after 100 ms and saved after one second.
      c:crash(author.id, { host = true })
      c:partition({ leader.id, author.id }, { witness.id })
      c:restart(author.id)
      c:run_for(10000)
      t.eq(find(author, { message = "unsaved" }), {})
      c:partition({ leader.id, author.id }, { leader.id, witness.id })
      wait_for(c, author, { message = "unsaved" })
    end
  )

  t.it("forwards the events of a failed node to a member that missed them", function()
    local c <close>, leader, author = start()
    local absent = c:node(author.id % 3 + 1)
    c:run_for(5000)
    c:isolate(absent.id)
    author:eval 'mk.history.record("custom", "last words")'
    wait_for(c, leader, { message = "last words" })
    c:crash(author.id, { host = true })
    c:heal()
    wait_for(c, absent, { message = "last words" })
  end)

  t.it("spreads the events of an outage with a quadratic number of calls [slow]", function()
    t.requires "sim"
    for _, n in ipairs { 3, 6, 12 } do
      local c <close> = t.cluster { n = n }
      for id = 1, n do -- Real nodes check their health at different moments.
        c:start(id)
        c:run_for(170)
      end
      local victim = c:wait_leader().id % n + 1
      -- The recorder runs in the test's app, which can count its calls.
      for _, node in ipairs(c:nodes()) do
        t.ok(node:eval [[
          local core = require "moonkeeper.core"
          local call = core.cluster_call
          function core.cluster_call(...)
            calls = (calls or 0) + 1
            return call(...)
          end
          package.loaded["moonkeeper.apps.host"] = { INSPECT_PREFIX = "", set_problem = function() end }
          return require "moonkeeper.apps.history.recorder"]])
      end
      c:run_for(12000)
      for _, node in ipairs(c:nodes()) do
        node:eval "calls = 0"
      end
      c:crash(victim, { host = true })
      c:run_for(20000)
      local calls = 0
      for id = 1, n do
        if id ~= victim then
          calls = calls + c:node(id):eval "return calls"
        end
      end
      print(("%d members: %d calls"):format(n, calls))
      t.lt(n, calls)
      t.lt(calls, 3 * n * n)
    end
  end, { timeout_ms = 200000 })

  t.it("survives a power loss of all hosts", function()
    local c <close>, leader = start()
    leader:eval 'mk.history.record("custom", "before")'
    c:run_for(2000)
    for id = 1, 3 do
      c:crash(id, { host = true })
    end
    local other = c:node(leader.id % 3 + 1)
    c:restart(other.id)
    c:run_for(1000)
    t.eq(#find(other, { kind = "node_started", subject = name_of(other) }), 2)
    t.eq(#find(other, { message = "before" }), 1)
  end)

  t.it("is restored from peers on a node that crashed before saving it", function()
    local c <close>, leader, other = start()
    c:run_for(5000)
    other:eval 'mk.history.record("custom", "unsaved")'
    wait_for(c, leader, { message = "unsaved" })
    c:crash(other.id, { host = true })
    c:restart(other.id)
    wait_for(c, other, { message = "unsaved" })
  end)

  t.it("replaces a damaged file and reports a failure to save", function()
    local c <close>, node = start { n = 1 }
    c:run_for(2000)
    t.ok(node:eval 'return mk.fs.write(".mk-history", "garbage")')
    c:crash(1)
    c:restart(1)
    c:disk(1, "full", { of = "scripts" })
    wait_for(c, node, { kind = "problem", code = "history_not_saved" })
    c:disk(1, "ok")
    local event = wait_for(c, node, { kind = "problem_resolved", code = "history_not_saved" })
    t.match(event.message, "^resolved: cannot save")
  end)

  t.it("merges repeated events and merges identical problems from different nodes", function()
    local c <close>, leader, other = start()
    for i = 1, 5 do
      leader:eval('mk.history.record("custom", "attempt " .. ..., { subject = "a" })', i)
    end
    leader:eval 'mk.history.record("custom", "another subject", { subject = "b" })'
    for _, node in ipairs(c:nodes()) do
      node:eval 'mk.health.report("key", { cause = "broken" })'
    end
    c:run_for(2000)
    local events = find(other, { kind = "custom" })
    for i, event in ipairs(events) do
      events[i] = event.count .. " " .. event.message
    end
    t.eq(
      events,
      { "1 attempt 1", "1 attempt 2", "1 attempt 3", "2 attempt 5", "1 another subject" }
    )
    events = find(other, { code = "app_report" })
    t.eq({ #events, events[1].nodes, events[1].app }, { 1, { "n1", "n2", "n3" }, "eval" })
    t.eq(#events[1].merged_ids, 2)
  end)

  t.it("lists the recurrence of a problem that another node reported earlier [slow]", function()
    local c <close>, leader, other = start()
    local report = 'mk.health.report("key", { cause = "broken" })'
    other:eval(report)
    for _, source in ipairs { report, 'mk.health.clear "key"', report } do
      c:run_for(2000)
      leader:eval(source)
    end
    c:run_for(2000)
    local events = find(other, { code = "app_report" })
    t.eq({ events[#events].kind, events[#events].nodes }, { "problem", { name_of(leader) } })
  end)

  t.it("lists two outages of a node separately [slow]", function()
    local c <close>, leader, other = start()
    c:set_wall(nil, 1800000000000)
    for outages = 1, 2 do
      c:crash(other.id, { host = true })
      c:run_for(10000)
      local events = find(leader, { source = "health", subject = name_of(other) })
      t.eq({ #events, events[#events].kind }, { 2 * outages - 1, "problem" })
      c:restart(other.id)
      c:run_for(5000)
    end
  end)

  t.it("rate-limits each app so that events from other sources are not dropped [slow]", function()
    local c <close>, node = start { n = 1 }
    t.ok(node:eval [[mk.history.record("huge", ("x"):rep(9 << 20))
      for i = 1, 2000 do mk.history.record("noise", "burst") end
      require "moonkeeper.api.history.submit" { source = "singleton", kind = "other", message = "" }
      return true]])
    wait_for(c, node, { kind = "other" })
    t.eq(#wait_for(c, node, { kind = "huge" }).message, 400)
    t.eq(wait_for(c, node, { kind = "noise" }).count, 196)
    t.eq(wait_for(c, node, { kind = "events_dropped" }).count, 1)
    c:run_for(1000)
    node:eval 'mk.history.record("noise", "later")'
    wait_for(c, node, { message = "later", count = 197 })
  end)

  t.it("is bounded, and a noisy app displaces only its own events [slow]", function()
    local c <close>, node = start { n = 1 }
    node:eval [[for i = 1, 500 do
      mk.history.record("noise", ("é"):rep(1000), { subject = tostring(i) })
      mk.task.sleep(6)
    end]]
    c:run_for(4000)
    local noise = find(node, { kind = "noise" })
    t.lt(#noise, 500)
    t.eq({ noise[#noise].subject, utf8.len(noise[1].message) }, { "500", 201 })
    t.eq(#find(node, { kind = "leader_elected" }), 1)
    t.lt(node:eval 'return #mk.fs.read ".mk-history"', 193 * 1024)
  end)

  t.it("lists singleton ownership changes and membership changes [slow]", function()
    local c <close>, leader, other = start { spares = 1 }
    local source = 'singleton = mk.singleton("vip", function() end) return true'
    other:eval(source)
    wait_for(c, leader, { kind = "singleton_acquired", subject = "vip" })
    leader:eval(source)
    other:eval "singleton:stop()"
    wait_for(c, other, { message = name_of(leader) .. " acquired the singleton vip" })
    t.eq(wait_for(c, leader, { kind = "singleton_released" }).nodes, { name_of(other) })
    t.ok(c:add(4))
    wait_for(c, c:node(4), { kind = "singleton_released" })
    t.eq(#find(leader, { kind = "member_added", subject = "n4" }), 1)
  end)

  t.it("records the release of a singleton whose holder shuts down or crashes [slow]", function()
    local c <close> = t.cluster {
      event_history = true,
      scripts = { "tests/scenarios/scripts/service.lua" },
      config = { options = { prefer = { "n1", "n2" } } },
    }
    c:program("work", { stop_ms = 700 })
    c:program("undo", { run_ms = 30 })
    c:start()
    c:run_for(3000)
    c:stop(1)
    c:run_for(3000)
    c:start(1)
    t.eq(
      #find(c:node(3), { message = "n1 released the singleton web: the node is shutting down" }),
      1
    )
    c:run_for(3000)
    c:crash(1)
    wait_for(
      c,
      c:node(3),
      { message = "n1 no longer holds the singleton web: its lease has ended" }
    )
    t.eq(
      #find(c:node(3), { kind = "singleton_released" }) + 1,
      #find(c:node(3), { kind = "singleton_acquired" })
    )
  end, { modes = { "sim" } })

  t.it(
    "records a crashed holder's release without a successor, and a loss during a planned stop [slow]",
    function()
      local c <close> = t.cluster {
        event_history = true,
        scripts = { "tests/scenarios/scripts/placed.lua" },
        config = { options = { nodes = { "n1" }, ttl_ms = 10000, grace_ms = 60000 } },
      }
      c:program("work", { stop_ms = 50000 })
      c:start()
      c:run_for(3000)
      c:crash(1)
      wait_for(
        c,
        c:node(2),
        { message = "n1 no longer holds the singleton s1: its lease has ended" }
      )
      c:start(1)
      c:run_for(1000)
      c:stop(1, { wait = false })
      c:run_for(1000)
      c:pause(1)
      c:run_for(15000)
      c:resume(1)
      local event = wait_for(c, c:node(2), { kind = "singleton_released", cause = "pause" })
      t.ok(
        event.message:find "^n1 lost the singleton s1: the node was paused for 15",
        event.message
      )
    end,
    { modes = { "sim" } }
  )

  t.it("records an operator's command once", function()
    local c <close>, leader, other = start()
    t.ok(c:drain(other.id))
    t.ok(c:undrain(other.id))
    wait_for(c, leader, { message = "the test undrained " .. name_of(other) })
    c:run_for(1000)
    t.eq(#find(leader, { kind = "operator_command" }), 3, "drain, its completion, and undrain")
    t.ok(c:drain(other.id))
    t.ok(c:propose("kv", "delete", { key = ("mk.control/node/%s/drain"):format(name_of(other)) }))
    wait_for(
      c,
      leader,
      { message = ("mk.control/node/%s/drain was deleted"):format(name_of(other)) }
    )
  end)

  t.it("records the loss of a singleton as earlier than its acquisition by another node", function()
    local c <close>, leader, other = start()
    c:set_wall(nil, 1800000000000)
    local source =
      'mk.singleton("vip", function() end, { ttl_ms = 3000, grace_ms = 100 }) return true'
    t.ok(other:eval(source))
    wait_for(c, leader, { kind = "singleton_acquired" })
    t.ok(leader:eval(source))
    c:pause(other.id)
    local acquired =
      wait_for(c, leader, { message = name_of(leader) .. " acquired the singleton vip" })
    c:run_for(1000)
    c:resume(other.id)
    local released = wait_for(c, leader, { kind = "singleton_released" })
    t.match(released.message, "lost the singleton vip: the node was paused")
    t.lt(released.time_ms, acquired.time_ms)
  end)

  t.it("lists failed and skipped cron runs [slow]", function()
    local jobs = { { name = "slow", schedule = "* * * * *", argv = { "job" } } }
    local c <close>, _, other = start { scripts = { "bundled:cron" }, config = { jobs = jobs } }
    c:program("job", { run_ms = 61000, code = 3 })
    c:run_for(100000)
    local skipped = wait_for(c, other, { kind = "run_skipped", app = "cron", subject = "slow" })
    t.match(skipped.message, ": an earlier run had not finished$")
    t.match(
      wait_for(c, other, { kind = "run_failed", severity = "error" }).message,
      "exited with code 3"
    )
  end, { timeout_ms = 200000 })

  -- tests/real/security/audit.py covers the events for the commands themselves, which need a
  -- client.
  t.it("lists who has canceled a cron run, which is not a failure [slow]", function()
    local jobs = { { name = "a", schedule = "@yearly", argv = { "job" }, overlap = "queue" } }
    local c <close>, leader = start { scripts = { "bundled:cron" }, config = { jobs = jobs } }
    c:program("job", {})
    for _ = 1, 2 do
      cron.request(c, "a")
    end
    c:run_for(500)
    local runs = cron.runs(c, "a")
    for i = 2, 1, -1 do -- The second run is queued.
      t.eq(runs[i].requested_by, "ann")
      t.ok(cron.command(c, "cancel", { id = runs[i].raw.id }))
    end
    local message = ("the run %s of job a was canceled by ann"):format(runs[1].slot)
    wait_for(c, leader, { kind = "run_canceled", message = message })
    t.eq(
      { find(leader, { kind = "run_failed" }), find(leader, { kind = "run_skipped" }) },
      { {}, {} }
    )
  end)

  t.it(
    "lists a cron run that was repeated because its success was reported too late [slow]",
    function()
      local jobs =
        { { name = "a", schedule = "@yearly", argv = { "job" }, retries = 1, retry_ms = 100 } }
      local c <close>, leader, other =
        start { scripts = { "bundled:cron" }, config = { jobs = jobs } }
      c:program("job", { run_ms = 500 })
      cron.request(c, "a")
      c:run_until(function()
        return c:programs("job")[1]
      end, 1000, "the first attempt")
      c:isolate(leader.id)
      c:run_until(function()
        return c:programs("job")[2]
      end, 30000, "the retry")
      c:heal()
      wait_for(c, other, { kind = "run_repeated", subject = "a" })
    end
  )

  t.it("lists failed tasks [slow]", function()
    local kinds = { build = { argv = { "job" }, retries = 0 } }
    local c <close>, _, other = start { scripts = { "bundled:tasks" }, config = { kinds = kinds } }
    c:program("job", { run_ms = 10, code = 3 })
    tasks.wait_workers(c)
    tasks.submit(c, { kind = "build" })
    local event = wait_for(c, other, { kind = "run_failed", app = "tasks", subject = "build" })
    t.eq({ event.severity, event.count }, { "error", 1 })
    t.match(event.message, "^task [1-9a-f]%x* of kind build failed$")
  end)

  t.it("lists each time that a worker exits [slow]", function()
    local workers = { { name = "daemon", argv = { "job" } } }
    local c <close>, _, other =
      start { scripts = { "bundled:worker" }, config = { workers = workers } }
    c:program("job", { run_ms = 10, code = 3 })
    local message = "n1 released the singleton worker/daemon: exited with code 3"
    local event = wait_for(c, other, { kind = "singleton_released", message = message })
    t.eq({ event.app, event.subject, event.severity }, { "worker", "worker/daemon", "error" })
  end)

  t.it("merges the repeated failures of a worker [slow]", function()
    local workers = { { name = "daemon", argv = { "job" } } }
    local c <close>, node = start { scripts = { "bundled:worker" }, config = { workers = workers } }
    c:program("job", { run_ms = 10, code = 3 })
    c:run_for(200000)
    local failures = 0
    for _, event in ipairs(find(node, { kind = "singleton_released" })) do
      failures = failures + event.count
    end
    t.lt(15, failures)
    t.eq(#find(node, { kind = "singleton_released" }), 3 * 4)
    t.eq(#find(node, { kind = "singleton_acquired" }), 3 * 5)
  end, { timeout_ms = 300000 })

  t.it("lists the reconfiguration and the reload of a local app [slow]", function()
    local function options(schedule)
      local jobs = { { name = "job", schedule = schedule, argv = { "job" } } }
      return { scripts = { "bundled:cron" }, config = { jobs = jobs } }
    end
    local c <close>, leader, other = start(options "@yearly")
    t.eq(t.ok(leader:reload())[1].outcome, "unchanged")
    t.eq(t.ok(leader:reload(options "@monthly"))[1].outcome, "reconfigured")
    wait_for(c, other, { kind = "app_reconfigured", app = "cron" })
    t.eq(t.ok(leader:reload { force = true })[1].outcome, "reloaded")
    local event = wait_for(c, other, { kind = "app_reloaded" })
    t.eq({ event.app, event.nodes, event.count }, { "cron", { name_of(leader) }, 1 })
  end)

  t.it("lists each step of a deployment once [slow]", function()
    local c <close>, _, other = start()
    c:allow_errors()
    -- The order of events from different nodes depends on their clocks.
    c:set_wall(nil, 1800000000000)
    for _, label in ipairs { "a", "b" } do
      t.ok(c:deploy("app", DEPLOYED, { config = { label = label }, trial_ms = 100 }))
    end
    t.eq(c:deploy("app", "tests/scenarios/scripts/broken.lua", { trial_ms = 100 }), nil)
    t.ok(c:rollback "app")
    c:run_for(100)
    t.ok(c:remove_app "app")
    c:run_for(1000)
    local kinds = {}
    for i, event in ipairs(find(other, { source = "deployment" })) do
      kinds[i] = event.kind
    end
    t.eq(
      table.concat(kinds, " "),
      ("deploy_started deploy_succeeded "):rep(2)
        .. "deploy_started deploy_failed rollback app_removed"
    )
  end)
end)

t.it(
  "the last error output of each worker survives a power cut, but only in the logs [slow]",
  function()
    t.requires "sim"
    local workers = { { name = "a", argv = { "a" } }, { name = "b", argv = { "b" } } }
    local c <close> = t.cluster {
      n = 1,
      event_history = true,
      scripts = { "bundled:worker" },
      config = { workers = workers },
    }
    for name, failures in pairs { a = 1, b = 3 } do
      local starts = 0
      c:program(name, function()
        starts = starts + 1
        if starts > failures then
          return { run_ms = math.huge }
        end
        return {
          run_ms = 10,
          code = 1,
          stderr = ("fatal %d\n"):format(starts),
          stdout = ("x"):rep(3000),
        }
      end)
    end
    c:start()
    c:run_for(30000)
    c:crash(1, { host = true })
    c:restart(1)
    c:run_for(1000)
    local page =
      t.ok(c:node(1):eval 'return require("moonkeeper.core").request("app_logs", "n1", "worker")')
    local restored = {}
    for _, line in ipairs(page.lines) do
      if line.fields.restored then
        table.insert(restored, line.fields.job .. ": " .. line.message)
      end
    end
    t.eq(restored, { "a: fatal 1", "b: fatal 3" })
    for _, event in ipairs(find(c:node(1), {})) do
      t.eq(event.message:find "fatal", nil)
    end
  end
)

t.describe("following the event history", function()
  t.it("reports each occurrence and each known cause once", function()
    local is_new = require "moonkeeper.cli.events.changes"()
    for i, step in ipairs {
      { true, { id = "a", count = 2 } },
      { false, { id = "a", count = 1 } }, -- from a node with an older copy
      { true, { id = "a", count = 3 } },
      { false, { id = "b", count = 3, merged_ids = { "a" } } }, -- an earlier report has arrived
      { false, { id = "b", count = 3 } },
      { true, { id = "leader/2", count = 1, cause = "unknown" } },
      { true, { id = "leader/2", count = 1, cause = "pause" } },
      { false, { id = "leader/2", count = 1, cause = "pause" } },
      { false, { id = "leader/2", count = 1 } }, -- the previous term was discarded
    } do
      t.eq(is_new(step[2]), step[1], "step " .. i)
    end
  end)
end)
