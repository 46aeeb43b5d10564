-- Reloading scripts in a running cluster. No event is lost or duplicated, and the leader-only work
-- of two generations never overlaps.
local t = require "moonkeeper.test"
local singleton = require "lib.singleton"
local chaos = require "lib.chaos"

local RECORDER = {
  scripts = { { script = "tests/scenarios/scripts/commit_recorder.lua", name = "app" } },
  force = true,
}
local BROKEN = { scripts = { { script = "tests/scenarios/scripts/broken.lua", name = "app" } } }
local LISTENERS =
  { scripts = { { script = "tests/scenarios/scripts/listeners.lua", name = "app" } } }

local function value(c, key)
  local found, err = c:query("kv", "get", { key = key })
  t.eq(err, nil)
  return found and found.value
end

t.describe("reload", function()
  t.it("keeps the scripts if only the configuration is given", function()
    local c <close> = t.cluster { n = 1, scripts = RECORDER.scripts }
    c:start()
    c:wait_leader()
    t.eq(t.ok(c:reload(1, { config = { size = 1 } }))[1].outcome, "reloaded")
  end, { modes = { "sim" } })

  t.it(
    "each commit is delivered to exactly one generation, even across failed reloads [slow]",
    function(mode)
      local c <close> = t.cluster { n = 3, mode = mode, scripts = RECORDER.scripts }
      c:start()
      c:wait_leader()
      for i = 1, 40 do
        t.ok(c:propose("kv", "set", { key = ("job/%02d"):format(i), value = i }))
        if i % 4 == 0 then
          local id = i // 4 % 3 + 1
          local apps = t.ok(c:reload(id, i % 16 == 0 and BROKEN or RECORDER))
          t.eq(apps[1].outcome, i % 16 == 0 and "failed" or "reloaded")
        end
      end
      c:run_until(function()
        for id = 1, 3 do
          if not value(c, ("seen/n%d/job/40"):format(id)) then
            return false
          end
        end
        return true
      end, 10000, "all nodes receive the last commit")
      for id = 1, 3 do
        for i = 1, 40 do
          t.ok(value(c, ("seen/n%d/job/%02d"):format(id, i)), ("n%d received job %d"):format(id, i))
          t.eq(value(c, ("twice/n%d/job/%02d"):format(id, i)), nil)
        end
      end
      t.eq(value(c, "broken"), nil)
      for id = 1, 3 do
        c:run_until(function()
          return c:node(id):metrics()['moonkeeper_script_seen_total{app="app"}'] == 40
        end, 2000, "metrics persist across reloads")
      end
    end,
    { modes = { "sim", "real" }, seeds = 3, timeout_ms = 60000 }
  )

  t.it("a script loads modules from its lua_path and fails without it", function(mode)
    local script = {
      script = "tests/scenarios/scripts/module_user.lua",
      lua_path = "tests/scenarios/scripts/tree/?.lua",
    }
    local c <close> = t.cluster { n = 1, mode = mode, scripts = { script } }
    c:start()
    c:wait_leader()
    c:run_until(function()
      return value(c, "greeting") == "hello from n1"
    end, 5000, "the greeting")
    local bare = t.ok(c:reload(1, { scripts = { script.script } }))
    t.eq(bare[1].outcome, "failed")
    t.match(bare[1].error, "module 'greeting' not found")
    t.match(bare[1].error, "C modules cannot be loaded; use a library in pure Lua")
    t.eq(t.ok(c:reload(1, { scripts = { script }, force = true }))[1].outcome, "reloaded")
  end, { modes = { "sim", "real" } })

  t.it("a commit hook receives past entries only if from_index is set", function(mode)
    local c <close> = t.cluster { n = 1, mode = mode }
    c:start()
    local node = c:wait_leader()
    local function count(name)
      return node:metrics()["moonkeeper_script_" .. name .. '_total{app="app"}']
    end
    t.ok(c:propose("kv", "set", { key = "a", value = 1 }))
    local total = 0 -- total over all generations
    for _ = 1, 3 do
      t.ok(c:reload(1, { scripts = LISTENERS.scripts, force = true }))
      total = total + node:status().last_applied
      c:run_until(function()
        return count "from_one" == total
      end, 5000, "the log is replayed")
      t.eq(count "from_now" or 0, 0)
    end
    t.ok(c:propose("kv", "set", { key = "a", value = 2 }))
    c:run_until(function()
      return count "from_now" == 1 and count "from_one" == total + 1
    end, 5000, "the next commit")
  end, { modes = { "sim" } })

  t.it("a configuration change affects only the changed entries", function(mode)
    local scripts, a, b = { "tests/scenarios/scripts/entries.lua" }, { name = "a" }, { name = "b" }
    local c <close> =
      t.cluster { n = 1, mode = mode, scripts = scripts, config = { entries = { a, b } } }
    c:program("entry", { stop_ms = 100 })
    c:start()
    c:run_until(function()
      return #c:programs "entry" == 2
    end, 10000, "both entries start")
    -- Returns the outcome of the reload and all programs started so far, with stopped ones in
    -- parentheses.
    local function reload(entries, label)
      local app =
        t.ok(c:reload(1, { scripts = scripts, config = { entries = entries, label = label } }))[1]
      local words = { app.outcome }
      for i, p in ipairs(c:programs "entry") do
        words[i + 1] = (p.ended_ms and "(%s)" or "%s"):format(p.arguments)
      end
      return table.concat(words, " ")
    end
    t.eq(reload { a, b }, "unchanged a1 b1")
    t.eq(reload { b, a }, "reconfigured a1 b1")
    t.eq(reload { { name = "a", version = "two" } }, "failed a1 b1")
    t.eq(reload { a, a }, "failed a1 b1")
    t.eq(reload { a, { name = "b", version = 2 } }, "reconfigured a1 (b1) b2")
    t.eq(reload { a, { name = "b", version = 0 } }, "failed a1 (b1) (b2) b2")
    t.eq(reload { a }, "reconfigured a1 (b1) (b2) (b2)")
    t.eq(reload { a }, "unchanged a1 (b1) (b2) (b2)")
    t.eq(reload({}, "other"), "reloaded (a1) (b1) (b2) (b2)")
  end, { modes = { "sim" } })

  t.it(
    "a failed reload reports its error, and a restarted node loads the new scripts",
    function(mode)
      local c <close> = t.cluster { n = 1, mode = mode, scripts = RECORDER.scripts }
      c:start()
      c:wait_leader()
      local apps = t.ok(c:reload(1, BROKEN))
      t.eq(apps[1].generation, 1)
      t.match(apps[1].error, "broken.lua:8: broken on purpose")
      c:reload(1, RECORDER)
      c:crash(1)
      local duty = { script = "tests/scenarios/scripts/duty.lua", name = "duty" }
      t.err("unreachable", c:reload(1, { scripts = { duty }, config = { pause_ms = 1 } }))
      c:restart(1)
      c:wait_leader()
      c:run_until(function()
        return value(c, "duty") == "n1"
      end, 10000, "the other script runs")
    end,
    { modes = { "sim", "real" } }
  )

  t.it(
    "a leader-only process never overlaps itself under reloads and random faults [slow]",
    function(mode)
      local worker =
        { scripts = { { script = "tests/scenarios/scripts/worker.lua", name = "worker" } } }
      local c <close> = t.cluster { n = 3, mode = mode, scripts = worker.scripts }
      c:program("worker", { stop_ms = 400 })
      c:start()
      local reloads = 0
      chaos.run(c, {
        seconds = 30,
        between = function()
          local leader = c:leader()
          if leader and leader:alive() and leader:reload { force = true } then
            reloads = reloads + 1
          end
        end,
      })
      singleton.wait_for(c, "worker")
      c:check_no_overlap { program = "worker" }
      t.gt(reloads, 0)
    end,
    { modes = { "sim" }, seeds = 3, timeout_ms = 300000 }
  )
end)

t.it("a program that a health monitor is running does not delay a reload", function()
  t.requires "sim"
  local function app(source)
    return {
      scripts = { "tests/scenarios/scripts/configured_source.lua" },
      config = { source = source },
    }
  end
  local settings =
    app 'mk.health.monitor(function() mk.exec.run({ "probe" }, { stderr = "log" }) end)'
  settings.n = 1
  local c <close> = t.cluster(settings)
  c:program "probe"
  c:start()
  c:run_until(function()
    return c:programs("probe")[1]
  end, 1000, "the start of the program")
  local started_ms = c:now_ms()
  t.ok(c:reload(1, app ""))
  t.le(c:now_ms() - started_ms, 100)
  t.ok(c:programs("probe")[1].ended_ms)
end)
