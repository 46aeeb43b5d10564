-- A slow stop of a singleton's repaired work is not reported as its earlier failure, and planned
-- stops do not hide an outage.
local app = require "lib.source_app"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local SOURCE = [[mk.singleton("s", function(holder)
  assert(mk.kv.get "is_repaired", "broken")
  mk.exec.spawn({ "slow" }, { stop_ms = 20000 })
  mk.task.sleep(%d)
  holder:release()
end, { nodes = { "n1" }, grace_ms = 20000 })]]

local function list_errors(node)
  local causes = {}
  for _, problem in ipairs(t.ok(node:status()).problems) do
    if problem.code == "app_report" and problem.severity ~= "warning" then
      causes[#causes + 1] = problem.cause
    end
  end
  return causes
end

t.it("a slow stop after a recovery is no error on a node that was paused", function()
  local c <close> = app.start(SOURCE:format(3000), { slow = { stop_ms = 15000 } }, 3)
  if c:leader().id == 3 then
    t.ok(c:transfer(2))
  end
  c:run_for(2000)
  c:pause(3)
  t.ok(c:propose("kv", "set", { key = "is_repaired", value = true }))
  c:run_until(function()
    return c:programs("slow")[1]
  end, 15000, "the start of the work")
  c:run_for(3500)
  c:resume(3)
  c:run_for(9000)
  t.eq(c:programs("slow")[1].ended_ms, nil)
  t.eq({ list_errors(c:node(2)), list_errors(c:node(3)) }, { {}, {} })
end)

-- The work counts as stable after 2 s, which the nodes see at their next poll.
for _, up_ms in ipairs { 500, 1900, 2050, 2200 } do
  for _, stop in ipairs { "release", "reload" } do
    t.it(("a slow %s is no error after %d ms of repaired work"):format(stop, up_ms), function()
      local source = SOURCE:format(stop == "release" and up_ms or 60000)
      local c <close> = app.start(source, { slow = { stop_ms = 15000 } }, 3)
      t.ok(c:propose("kv", "set", { key = "is_repaired", value = true }))
      c:run_until(function()
        return c:programs("slow")[1]
      end, 15000, "the start of the work")
      c:run_for(up_ms)
      if stop == "reload" then
        mk.task.spawn(c.reload, c, 1, { force = true })
      end
      for _ = 1, 80 do
        c:run_for(200)
        for id = 1, 3 do
          t.eq(list_errors(c:node(id)), {})
        end
      end
      t.ok(c:programs("slow")[1].ended_ms, "the work has not stopped")
    end)
  end
end

local PROGRAMS =
  { clean = { run_ms = 600 }, slow = { stop_ms = 1500 }, crash = { run_ms = 1500, code = 1 } }

for _, case in ipairs {
  {
    "fails on two nodes and is released on the third",
    [[mk.singleton("s", function(holder)
      mk.exec.defer({ "clean" }, { timeout_ms = 1000 })
      assert(mk.info().id == "n2", "broken")
      holder:release()
    end)]],
  },
  {
    "fails its health check only while it runs",
    [[local is_healthy = true
    mk.singleton("s", function()
      mk.exec.defer({ "clean" }, { timeout_ms = 1000 })
      mk.exec.spawn({ "slow" }, { stop_ms = 5000 })
      is_healthy = false
      mk.task.defer(function() is_healthy = true end)
      mk.task.sleep(math.huge)
    end, { check = function() return is_healthy end, interval_ms = 500 })]],
  },
  {
    "keeps crashing, and is released once",
    [[mk.singleton("s", function(holder)
      mk.exec.defer({ "clean" }, { timeout_ms = 1000 })
      if mk.kv.add("starts", 1) == 4 then mk.timer.after(500, function() holder:release() end) end
      mk.exec.run({ "crash" }, { check = true })
    end)]],
  },
} do
  t.it("an error is reported for work that " .. case[1], function()
    local c <close> = app.start(case[2], PROGRAMS, 3)
    c:run_until(function()
      return list_errors(c:node(1))[1] or list_errors(c:node(2))[1] or list_errors(c:node(3))[1]
    end, 14000, "the error")
  end)
end
