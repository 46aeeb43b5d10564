-- c:wait_action, c:inject and the behavior of c:explore in a single run. explore.py tests the
-- search.
local t = require "moonkeeper.test"

t.requires "sim"

local SCRIPT = "tests/scenarios/scripts/caller.lua"

-- Returns a cluster that n1 leads, shortly before n2 makes its calls.
local function start(options)
  local c = t.cluster(options or { scripts = { SCRIPT } })
  c:http_server("http://bank.example/", { latency_ms = 20 })
  c:program("ship", { run_ms = 50 })
  c:start()
  if c:wait_leader().id ~= 1 then
    t.ok(c:transfer(1))
  end
  c:wait_leader()
  return c
end

-- Returns the outcome of each call so far, by name.
local function results(c)
  local codes = {}
  for _, event in ipairs(c:events { name = "caller.result" }) do
    codes[event.payload.name] = event.payload.code
  end
  return codes
end

local function is_written(c)
  return t.ok(c:query("kv", "get", { key = "color" })).value ~= nil
end

local function wall_ms(node)
  return t.ok(node:eval "return mk.time.wall_ms()")
end

t.describe("wait_action", function()
  t.it("describes each kind of action", function()
    local c <close> = start()
    for _, expected in ipairs {
      { "write", "set", "color", 13 },
      { "read", "get", "color", 14 },
      { "http", "POST", "http://bank.example/pay", 15 },
      { "program", "ship", "box", 16 },
      { "acquire", "acquire", "the lock job", 17 },
      { "release", "release", "the lock job", 17 },
    } do
      local action = c:wait_action { at = "caller.lua", kind = expected[1] }
      t.eq(
        { action.kind, action.call, action.subject, action.at, action.node, action.app },
        { expected[1], expected[2], expected[3], SCRIPT .. ":" .. expected[4], 2, "caller" }
      )
    end
  end)

  t.it("stops time while the test computes [slow]", function()
    local c <close> = start()
    local action = c:wait_action { kind = "http", point = "before" }
    for _ = 1, 100 do
      for _ = 1, 5000 do
        local _ = c.n
      end
      c:node(1):state()
    end
    c:crash(action.node)
    c:run_for(100)
    t.eq(c:http_requests(), {})
  end)

  t.it("reports leadership", function()
    local c <close> = start()
    c:wait_action { kind = "write" }
    c:crash(1)
    t.eq(c:wait_action({ kind = "acquire", subject = "^leadership$" }).node, c:wait_leader().id)
  end)

  t.it("counts matches, and does not match part of a file name or line number [slow]", function()
    local c <close> = start()
    t.eq(c:wait_action({ subject = "^color$", nth = 3 }).at, SCRIPT .. ":18")
    for _, at in ipairs { "aller.lua", "caller.lua:1" } do
      local other <close> = start()
      t.match(
        tostring(select(2, pcall(other.wait_action, other, { at = at }, 3000))),
        "no action matched"
      )
    end
  end)
end)

t.describe("a crash", function()
  local EFFECTS = {
    write = is_written,
    http = function(c)
      return #c:http_requests() > 0
    end,
    program = function(c)
      return #c:programs() > 0
    end,
  }
  for kind, has_effect in pairs(EFFECTS) do
    for _, point in ipairs { "before", "effect", "after" } do
      t.it(("hits the point '%s' of the kind %s"):format(point, kind), function()
        local c <close> = start()
        t.eq(c:inject({ fault = "crash", kind = kind, point = point, for_ms = 500 }):wait().id, 2)
        t.ok(c:node(2):alive())
        t.eq(has_effect(c), point ~= "before")
        t.eq(results(c)[kind], point == "after" and "ok" or nil)
      end, { seeds = 3 })
    end
  end
end)

t.describe("a lost", function()
  for _, case in ipairs {
    { "request", "write", "outcome_unknown", 2000, is_written },
    { "reply", "write", "outcome_unknown", 2000, is_written },
    {
      "request",
      "http",
      "timeout",
      3000,
      function(c)
        return #c:http_requests() > 0
      end,
    },
    {
      "reply",
      "http",
      "timeout",
      3000,
      function(c)
        return #c:http_requests() > 0
      end,
    },
    { "reply", "read", "timeout", 5000 },
  } do
    local what, kind, code, timeout_ms, has_effect = table.unpack(case)
    t.it(("%s of the kind %s ends with %s"):format(what, kind, code), function()
      local c <close> = start()
      c:inject { fault = "lose_" .. what, kind = kind }
      local called = c:wait_action { kind = kind, point = "before" }
      local returned = c:wait_action { kind = kind, at = called.at }
      t.eq({ returned.error, results(c)[kind] }, { code, code })
      t.le(math.abs(returned.time_ms - called.time_ms - timeout_ms), 1)
      if has_effect then
        t.eq(has_effect(c), what == "reply")
      end
    end)
  end

  t.it("reply to a message ends with timeout", function()
    local c <close> = start()
    c:node(1):eval 'local _ = mk.cluster.handle("ping", function() mk.emit "ping.received" end)'
    c:inject { fault = "lose_reply", kind = "message" }
    t.err("timeout", c:node(3):eval 'return mk.cluster.call("n1", "ping", 1, 300)')
    t.eq(#c:events { name = "ping.received" }, 1)
  end)

  t.it("local read is impossible", function()
    local c <close> = start()
    local injection = c:inject { fault = "lose_reply", at = "caller.lua:18" }
    t.match(tostring(select(2, pcall(injection.wait, injection, 5000))), "no action matched")
  end)
end)

t.describe("inject", function()
  t.it("delays a request and a program with a pause", function()
    local c <close> = start()
    for _, kind in ipairs { "http", "program" } do
      c:inject { fault = "pause", kind = kind, point = "before", for_ms = 2000 }
    end
    local called_ms = c:wait_action({ kind = "http", point = "before" }).time_ms
    t.ge(c:wait_action({ kind = "http", point = "effect" }).time_ms, called_ms + 2000)
    called_ms = c:wait_action({ kind = "program", point = "before" }).time_ms
    t.ge(c:wait_action({ kind = "program", point = "effect" }).time_ms, called_ms + 2000)
  end)

  t.it("does not delay a cleanup command with a pause before the work starts [slow]", function()
    local c <close> = t.cluster { scripts = { "tests/scenarios/scripts/service.lua" } }
    c:program "work"
    c:program("undo", { run_ms = 30 })
    c:start()
    c:inject({ fault = "pause", call = "work", point = "before", for_ms = 27000 }):wait()
    c:run_for(100)
    t.eq(#c:check_no_overlap { program = { "work", "undo" } }, 2)
  end)

  for target, id in pairs { actor = 2, leader = 1, other = 3, [3] = 3 } do
    t.it("hits the target " .. target, function()
      local c <close> = start()
      local injection =
        c:inject { fault = "partition", kind = "write", target = target, delay_ms = 300 }
      c:wait_action { kind = "write" }
      c:run_for(299)
      t.eq(c:is_isolated(id), false)
      c:run_for(2)
      t.eq(c:is_isolated(id), true)
      t.eq(injection:wait().id, id)
      t.eq(c:is_isolated(id), false)
    end)
  end

  t.it("heals a fault at another action", function()
    local c <close> = start()
    local heal_at = { kind = "http" }
    c:inject({ fault = "pause", kind = "write", target = 3, for_ms = 50000, heal_at = heal_at })
      :wait()
    t.eq(results(c), { write = "ok", read = "ok", http = "ok" })
  end)

  t.it("moves a fault to the next action while its target has another one [slow]", function()
    local c <close> = start()
    c:inject { fault = "pause", kind = "write", target = 3, for_ms = 40 }
    local second =
      c:inject { fault = "crash", at = "caller.lua", nth = 2, target = 3, for_ms = 5000 }
    c:wait_action { kind = "http" }
    t.ok(c:node(3):alive())
    c:run_for(100)
    t.eq(c:node(3):alive(), false)
    second:wait()
  end)

  t.it("does nothing after it is disarmed", function()
    local c <close> = start()
    c:inject({ fault = "crash", kind = "write", point = "before" }):disarm()
    c:run_for(1500)
    t.eq(results(c).write, "ok")
  end)

  for fault, is_graceful in pairs { restart = true, power_loss = false } do
    t.it("stops and starts a node: " .. fault, function()
      local c <close> = start()
      c:inject({ fault = fault, target = 3 }):wait()
      c:run_for(10)
      t.eq(#c:events { name = "caller.started", node = 3 }, 2)
      t.eq(#c:events { name = "shutdown", node = 3 }, is_graceful and 1 or 0)
      t.eq(c:node(3).power_lost_ms == nil, is_graceful)
    end)
  end

  t.it("steps a wall clock and restores it", function()
    local c <close> = start()
    local function offset_ms()
      return wall_ms(c:node(2)) - wall_ms(c:node(1))
    end
    local initial_ms, injection =
      offset_ms(), c:inject { fault = "clock_step", target = 2, by_ms = -60000 }
    c:run_for(10)
    t.le(math.abs(offset_ms() - initial_ms + 60000), 2)
    injection:wait()
    t.le(math.abs(offset_ms() - initial_ms), 2)
  end)

  t.it("transfers leadership to a follower or away from the leader", function()
    local c <close> = start()
    c:inject({ fault = "transfer", kind = "write" }):wait()
    t.eq(c:wait_leader().id, 2)
    c:inject({ fault = "transfer" }):wait()
    t.ne(c:wait_leader().id, 2)
  end)

  t.it("completes a redeployment after a long loss of the quorum [slow]", function()
    local c <close> = t.cluster {}
    c:start()
    t.ok(c:deploy("app", "tests/scenarios/scripts/duty.lua", { trial_ms = 5000 }))
    local fault = c:inject { fault = "redeploy" }
    c:run_for(1000)
    for id = 1, 2 do
      c:crash(id)
    end
    c:run_for(150000)
    for id = 1, 2 do
      c:restart(id)
    end
    fault:wait()
  end, { timeout_ms = 300000 })

  t.it("redeploys local and deployed apps [slow]", function()
    local c <close> = start()
    c:run_for(500)
    t.ok(c:deploy("app", "tests/scenarios/scripts/deployed", { trial_ms = 0 }))
    for version = 2, 3 do
      c:inject({ fault = "redeploy", target = 3 }):wait()
      t.eq(#c:events { name = "caller.started", node = 3 }, version)
      t.eq(t.ok(c:query("mk.apps", "list")).app.current.version, version)
      t.eq(#c:events { name = "deployed.started", node = 1 }, version)
    end
  end)

  for fault, overlaps in pairs { pause = false, host_pause = true } do
    t.it(
      ("%s leader-only work with a %s"):format(overlaps and "duplicates" or "preserves", fault),
      function()
        local c <close> = t.cluster { scripts = { "tests/scenarios/scripts/worker.lua" } }
        c:program "worker"
        c:start()
        c:inject({ fault = fault, kind = "program", point = "effect", for_ms = 5000 }):wait()
        t.eq(#c:programs(), 2)
        t.eq(pcall(c.check_no_overlap, c, { program = "worker" }), not overlaps)
      end
    )
  end

  t.it("rejects invalid faults", function()
    local c <close> = t.cluster {}
    for expected, fault in pairs {
      ["fault is missing"] = { at = "a.lua" },
      ["did you mean 'crash'"] = { fault = "crush" },
      ["did you mean 'for_ms'"] = { fault = "crash", ["for"] = 1 },
      ["target must be"] = { fault = "crash", target = 4 },
      ["nth must be"] = { fault = "crash", at = "a.lua", nth = 0 },
      ["nth and point require"] = { fault = "crash", point = "before" },
      ["accepts no point"] = { fault = "lose_reply", at = "a.lua", point = "after" },
      ["accepts no for_ms"] = { fault = "transfer", for_ms = 1 },
      ["requires by_ms"] = { fault = "clock_step" },
      ["accepts no by_ms"] = { fault = "crash", by_ms = 1 },
      ["non%-negative"] = { fault = "crash", delay_ms = -1 },
      ["unknown option 'line'"] = { fault = "crash", heal_at = { line = 1 } },
    } do
      t.match(select(2, pcall(c.inject, c, fault)), "aimed_faults.lua:%d+: inject: .*" .. expected)
    end
  end)
end)

t.it("explore rejects invalid options", function()
  local c <close> = t.cluster {}
  for expected, options in pairs {
    ["for_ms is missing"] = {},
    ["did you mean 'runs'"] = { for_ms = 1, run = 1 },
    ["max_faults must be a positive integer"] = { for_ms = 1, max_faults = 0 },
    ["faults must be a list"] = { for_ms = 1, faults = { crash = true } },
    ["did you mean 'pause'"] = { for_ms = 1, faults = { "pauses" } },
  } do
    t.match(
      select(2, pcall(c.explore, c, options)),
      "aimed_faults.lua:%d+: explore: .*" .. expected
    )
  end
end)
