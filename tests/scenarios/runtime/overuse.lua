-- An app that keeps exceeding its CPU limit is restarted, and one that never pauses is reported.
local t = require "moonkeeper.test"

t.requires "sim"

local function start(config, n)
  local c = t.cluster { n = n or 1, limits = { script_budget_ms = 10 } }
  c:allow_errors "CPU time limit"
  c:start()
  t.ok(
    c:deploy("spinner", "tests/scenarios/scripts/spinner.lua", { config = config, trial_ms = 0 })
  )
  return c
end

local function generation(c)
  return t.ok(c:node(1):status()).apps[1].generation
end

local function find_cause(c, code)
  for _, problem in ipairs(t.ok(c:node(1):status()).problems) do
    if problem.code == code then
      return problem.cause
    end
  end
end

t.it("an app whose tasks keep being killed is restarted with backoff [slow]", function()
  local c <close> = start { way = "spinning", every_ms = 100 }
  c:run_for(5000)
  t.match(find_cause(c, "app_failed"), "CPU time limit.*spinner.lua:4")
  t.gt(generation(c), 1)
  t.lt(generation(c), 5)
end)

t.it("kills that are far apart do not restart an app [slow]", function()
  local c <close> = start { way = "spinning", every_ms = 31000 }
  c:run_for(4 * 31000 + 1000)
  t.eq(#c:events { name = "error" }, 4)
  t.eq(generation(c), 1)
end, { timeout_ms = 200000 })

t.it("the console cannot fail an app", function()
  local c <close> = start { way = "writing" }
  for _ = 1, 4 do
    local reply = t.ok(
      c:node(1):eval [[
      return require("moonkeeper.core").request("app_console", "n1", "spinner", "while true do end", 5000)]]
    )
    t.match(reply.error, "CPU time limit")
  end
  c:run_for(2000)
  t.eq(generation(c), 1)
end)

t.it("an app is busy for some time after a flood of reads [slow]", function()
  local c <close> = start { way = "polling" }
  c:run_for(10000)
  t.match(find_cause(c, "app_busy"), '"spinner" has made 25,000 reads and writes.*spinner.lua:7')
  c:run_for(12000)
  t.eq(find_cause(c, "app_busy"), nil)
end)

t.it("the console cannot make an app busy [slow]", function()
  local c <close> = start { way = "writing" }
  local reply = t.ok(
    c:node(1):eval [[
    return require("moonkeeper.core").request("app_console", "n1", "spinner", "poll(26000)", 20000)]]
  )
  t.eq(reply.error, nil)
  c:run_for(1000)
  t.eq(find_cause(c, "app_busy"), nil)
end)

t.it("the reads of different periods do not add up [slow]", function()
  local c <close> = start { way = "batching" }
  c:run_for(20000)
  t.eq(find_cause(c, "app_busy"), nil)
end)

t.it("100 hooks that each write once per second do not make an app busy [slow]", function()
  local c <close> = start { way = "sampling" }
  c:disk(1, "slow", { ms = 20 })
  c:run_for(16000)
  t.eq(find_cause(c, "app_busy"), nil)
end)

t.describe("a commit hook that writes [slow]", function()
  local function start_echo(leader, key)
    local c = t.cluster { n = 2, network = "wan" }
    c:start()
    if c:wait_leader().id ~= leader then
      t.ok(c:transfer(leader))
    end
    t.ok(
      c:deploy(
        "echo",
        "tests/scenarios/scripts/echo.lua",
        { config = { node = "n1", key = key }, trial_ms = 0 }
      )
    )
    return c
  end

  for leader, role in ipairs { "the leader", "a follower" } do
    t.it("is busy if it triggers itself on " .. role, function()
      local c <close> = start_echo(leader, "in")
      t.ok(c:propose("kv", "set", { key = "in", value = 1 }))
      c:run_for(9000)
      t.eq(find_cause(c, "app_busy"), nil)
      c:run_for(3000)
      t.match(find_cause(c, "app_busy"), '"echo" has a commit hook .*echo.lua:4')
    end)

    t.it("is not busy if it keeps up with a client on " .. role, function()
      local c <close> = start_echo(leader, "out")
      for i = 1, 30 do
        t.ok(c:propose("kv", "set", { key = "in", value = i }))
        c:run_for(500)
      end
      t.eq(find_cause(c, "app_busy"), nil)
    end)
  end
end)

for _, via in ipairs { "subscribe", "follow" } do
  t.describe(("a function of %s [slow]"):format(via), function()
    local function start_rewriter(rule, work_ms)
      local c = t.cluster { n = 1 }
      local config = { via = via, rule = rule, work_ms = work_ms }
      c:start()
      t.ok(
        c:deploy(
          "rewriter",
          "tests/scenarios/scripts/rewriter.lua",
          { config = config, trial_ms = 0 }
        )
      )
      c:run_for(500)
      t.ok(c:propose("kv", "set", { key = "in/a", value = 1 }))
      return c
    end

    -- Returns the number of the next seconds at whose end the app is busy.
    local function count_busy(c, seconds)
      local count = 0
      for _ = 1, seconds do
        c:run_for(1000)
        count = count + (find_cause(c, "app_busy") and 1 or 0)
      end
      return count
    end

    for _, rule in ipairs { "same_key", "toggle", "with_log" } do
      t.it("is busy if it keeps rewriting its key: " .. rule, function()
        local c <close> = start_rewriter(rule, 100)
        t.eq(count_busy(c, 9), 0)
        c:run_for(2000)
        t.match(
          find_cause(c, "app_busy"),
          '"rewriter" has a function that has kept rewriting .*rewriter.lua:%d+'
        )
      end)
    end

    t.it("stays busy between the turns of a slow loop", function()
      local c <close> = start_rewriter("same_key", 15000)
      c:run_for(46000)
      t.eq(count_busy(c, 40), 40)
    end, { timeout_ms = 120000 })

    t.it("is not busy if it works through a series of keys", function()
      local c <close> = start_rewriter("other_key", 100)
      t.eq(count_busy(c, 15), 0)
    end)

    t.it("is not busy if a task of one call keeps writing its progress", function()
      local c <close> = start_rewriter("progress", 0)
      t.eq(count_busy(c, 15), 0)
    end)

    t.it("is not busy if its rewrites come to an end", function()
      local c <close> = start_rewriter("until_three", 200)
      for _ = 1, 15 do
        t.eq(count_busy(c, 1), 0)
        t.ok(c:propose("kv", "set", { key = "in/a", value = 1 }))
      end
    end)

    t.it("is not busy if a client keeps causing its writes", function()
      local c <close> = start_rewriter("total", 100)
      for i = 1, 100 do
        c:run_for(150)
        t.ok(c:propose("kv", "set", { key = "in/a", value = i }))
      end
      t.eq(count_busy(c, 1), 0)
    end)

    t.it("is not busy if each of two rewrites is slow", function()
      local c <close> = start_rewriter("until_three", 12000)
      t.eq(count_busy(c, 40), 0)
    end, { timeout_ms = 120000 })
  end)
end
