-- Randomly generated scripts under random faults and reloads. The scripts combine nested locks,
-- tasks, timeouts, errors, handlers and processes that ignore SIGTERM. A failing seed prints both
-- scripts; scripts/random_runtime.lua defines the operations that they call.
--
-- Invariants (see lib/script_invariants.lua):
-- 1. Processes of different holders of a lock, or of different runs of a while_leader, never
--    overlap. A process started inside nested locks is checked against each of those locks. This
--    invariant does not apply to mk.lock.acquire, which does not stop tasks, or to timers,
--    which are owned by the enclosing scope instead of the lock.
-- 2. Tokens increase from holder to holder, and no write succeeds with a superseded token.
-- 3. When scope, map, with_timeout or lock.with returns, all processes started inside it have
--    exited, unless the caller was canceled.
-- 4. Every blocking call in a canceled task raises an error, except in deferred functions.
-- 5. The only reported errors are those raised by the script and those caused by time limits.
-- 6. After the faults end and the scripts are stopped, all tasks and processes exit, and every node
--    can acquire every lock.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local chaos = require "lib.chaos"
local generator = require "lib.script_generator"
local invariants = require "lib.script_invariants"

local SCRIPT = "tests/scenarios/scripts/random_runtime.lua"
local SECONDS = 20

local function declare_programs(c)
  c:program("quick", { run_ms = { 5, 300 } })
  c:program("slow", { run_ms = { 100, 8000 } })
  c:program("polite", { run_ms = { 1000, 30000 }, stop_ms = math.random(2000) })
  c:program("stubborn", { run_ms = { 500, 20000 }, ignores_stop = true })
  c:program("endless", { stop_ms = math.random(3) == 1 and 300 or nil })
end

local function generate_configs(names)
  local sources = {}
  for _, name in ipairs(names) do
    sources[#sources + 1] = { source = generator.script() }
    print(("---- script %s"):format(name))
    print(sources[#sources].source)
  end
  return sources
end

-- Returns true if any task of the script or any process is still running.
local function is_busy(c)
  for id = 1, c.n do
    local status = c:node(id):status()
    if not status then
      return true
    end
    for _, app in ipairs(status.apps) do
      if app.app == "random_runtime" and app.tasks > 0 then
        return true
      end
    end
  end
  for _, run in ipairs(c:programs()) do
    if not run.ended_ms then
      return true
    end
  end
  return false
end

t.describe("generated scripts under random faults", function()
  t.it("preserve the documented guarantees", function(mode)
    local configs = generate_configs { "1", "2" }
    local c <close> = t.cluster { n = 3, mode = mode, scripts = { SCRIPT }, config = configs[1] }
    c:allow_errors() -- The scripts raise errors on purpose, and the invariants check them.
    declare_programs(c)
    c:start()
    local reloads = {}
    chaos.run(c, {
      seconds = SECONDS,
      every_ms = { 50, 2000 },
      lasts_ms = { 50, 8000 },
      between = function()
        if math.random(6) > 1 then
          return
        end
        local id, config = math.random(c.n), configs[math.random(2)]
        if c:node(id):alive() then
          reloads[#reloads + 1] = mk.task.spawn(function()
            c:reload(id, { scripts = { SCRIPT }, config = config, force = true })
          end)
        end
      end,
    })
    for _, reload in ipairs(reloads) do
      reload:join()
    end
    local since_ms = c:now_ms()
    repeat -- A node that is still restarting can miss the event.
      for id = 1, c.n do
        c:node(id):eval 'mk.emit("generated.stop")'
      end
      c:run_for(500)
      t.le(c:now_ms() - since_ms, 120000, "all tasks and programs terminate")
    until not is_busy(c)
    for id = 1, c.n do
      for _, lock in ipairs(generator.locks) do
        t.ok(
          c:node(id):eval(
            ("return mk.lock.with(%q, { timeout_ms = 32000 }, function() return true end)"):format(
              lock
            )
          )
        )
      end
    end
    invariants.check_all(c)
  end, { modes = { "sim" }, seeds = 3, timeout_ms = 900000 })
end)
