-- Tests roll.lua with a bad release.
--
--   $ moonkeeper test roll_test.lua
--   ...1 passed, 0 failed...
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.it("a bad release takes down only two hosts, and a rollback repairs them", function()
  local c <close> = t.cluster { n = 5, scripts = { "roll.lua" } }
  local running, down = {}, 0
  c:allow_errors()
  c:program("restart-web", function(node, argv)
    if running[node.id] ~= false then
      down = down + 1
    end
    running[node.id] = false
    t.le(down, 2)
    c:run_for(1000)
    if argv[2] == "bad" then
      return { code = 1 }
    end
    running[node.id], down = argv[2], down - 1
    return { code = 0 }
  end)
  c:start()
  local function release(name)
    t.ok(c:wait_leader():propose("kv", "set", { key = "release/web", value = name }))
    c:run_for(20000)
  end

  release "good"
  t.eq(running, { "good", "good", "good", "good", "good" })
  release "bad"
  for id = 1, 5 do
    if not running[id] then
      t.match(mk.json.encode(c:node(id):status().problems), "restart%-web")
      c:crash(id, { host = true })
      c:run_for(30000) -- The other hosts still wait.
      c:restart(id)
    end
  end
  t.eq(down, 2)
  release "good"
  t.eq(running, { "good", "good", "good", "good", "good" })
end, { timeout_ms = 300000 })
