-- Expected failures: tests/scenarios/explore.py checks that c:explore finds these defects of the bundled
-- scripts. A test moves to ../explore when its script is fixed.
local t = require "moonkeeper.test"
local tasks = require "lib.tasks"

t.requires "sim"

t.it("tasks with three retries survive one fault", function(mode)
  local c <close> = tasks.cluster(mode)
  tasks.start(c)
  tasks.submit_many(c, 1, 20, { argv = { "works" }, retries = 3 })
  c:explore { for_ms = 3000, max_faults = 1, runs = 96 }
  c:run_until(function()
    c:run_for(500)
    return tasks.count(c, "done") + tasks.count(c, "failed") == 20
  end, 60000, "all have ended")
  t.eq(tasks.count(c, "failed"), 0, "failed tasks")
end)
