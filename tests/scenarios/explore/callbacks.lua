-- After any faults, callbacks bring every host up to date, and are errors in `status` while they
-- cannot.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.it("callbacks converge, or are reported", function()
  local c <close> = t.cluster { scripts = { "../scripts/keeping_up.lua" } }
  local applied = { {}, {}, {} }
  c:allow_errors "cannot apply"
  c:program("apply", function(node, argv)
    if argv[3] == "bad" then
      return { code = 1 }
    end
    applied[node.id][argv[2]] = argv[3]
    return { run_ms = 20 }
  end)
  local function set(name, value)
    while not c:propose("kv", "set", { key = "conf/" .. name, value = value }) do
      mk.task.sleep(100)
    end
  end
  local function expect(name, value, failing)
    for id, node in ipairs(c:nodes()) do
      c:run_until(function()
        local count = 0
        for _, problem in ipairs(t.ok(node:status()).problems) do
          if problem.code == "hook_failing" then
            count = count + 1
          end
        end
        local host = applied[id]
        return count == failing
          and host["follow " .. name] == value
          and host["timer " .. name] == value
      end, 25000, ("%s is %s on n%d, with %d errors"):format(name, value, id, failing))
    end
  end
  c:start()
  c:wait_leader()
  local writer = mk.task.spawn(function()
    for _, change in ipairs { { "a", "old" }, { "b", "bad" }, { "a", "new" } } do
      mk.task.sleep(500)
      set(change[1], change[2])
    end
  end)
  c:explore { for_ms = 3000, runs = 160 }
  writer:wait()
  expect("a", "new", 2)
  set("b", "good")
  expect("b", "good", 0)
end, { modes = { "sim" } })
