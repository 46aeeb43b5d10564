-- A node that does not apply the log draws no conclusions from its outdated state.
local t = require "moonkeeper.test"

t.requires "sim"

local LONG = { timeout_ms = 900000 }

local function list_subjects(c, id)
  local subjects = {}
  for _, problem in ipairs(t.ok(c:node(id):status()).problems) do
    if problem.code == "app_report" then
      table.insert(subjects, problem.subject)
    end
  end
  return subjects
end

local function fill_disk(c, id)
  c:disk(id, "full")
  c:run_until(function()
    c:propose("kv", "set", { key = "filler", value = ("x"):rep(30000) }, { timeout_ms = 100 })
    return t.ok(c:node(id):status()).disk.full
  end, 10000, "a full disk")
end

-- The program "broken" fails, and is never due again.
local function start()
  local jobs = {
    { name = "often", schedule = "* * * * *", argv = { "often" }, overdue_ms = 3000 },
    { name = "broken", schedule = "@yearly", argv = { "broken" } },
  }
  local c =
    t.cluster { scripts = { { name = "cron", script = "bundled:cron", config = { jobs = jobs } } } }
  c:program("often", { run_ms = 10 })
  c:program("broken", { run_ms = 10, code = 1 })
  c:start()
  local leader = c:wait_leader().id
  c:run_for(2000)
  t.ok(c:propose("mk.jobs", "submit", { queue = "cron", kind = "broken", slot = "now" }))
  c:run_for(2000)
  return c, leader % 3 + 1
end

t.it(
  "a node with a full disk keeps its problems, and raises none about the schedule [slow]",
  function()
    local c <close>, id = start()
    fill_disk(c, id)
    for _ = 1, 90 do
      c:run_for(1000)
      t.eq(list_subjects(c, id), { "cron/broken" })
    end
    c:disk(id, "ok")
    for _ = 1, 100 do
      c:run_for(100)
      t.eq(list_subjects(c, id), { "cron/broken" })
    end
  end,
  LONG
)

t.it("a drain names the disk that keeps a node from seeing it", function()
  local workers = { { name = "w", argv = { "w" } } }
  local c <close> = t.cluster { scripts = { "bundled:worker" }, config = { workers = workers } }
  c:program("w", {})
  c:start()
  local holder = c:run_until(function()
    return c:programs("w")[1]
  end, 10000).node
  t.ok(c:transfer(holder % 3 + 1))
  fill_disk(c, holder)
  local _, err = c:drain(holder, 10000)
  t.match(
    tostring(err),
    ("n%d cannot follow commands.*disk is full.*Free space.*stop the node"):format(holder)
  )
  t.eq(tostring(err):find "eligible", nil)
  c:stop(holder)
  c:run_until(function()
    return c:programs("w")[2]
  end, 10000, "the worker moves")
end, LONG)
