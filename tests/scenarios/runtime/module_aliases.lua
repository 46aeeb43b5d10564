-- Copies of the bundled scripts of release 0.6.0 require some modules by their former names.
local t = require "moonkeeper.test"

t.it("loads the same module by its former name and by its current name", function()
  for former, current in pairs {
    ["moonkeeper.cursor"] = "moonkeeper.util.cursor",
    ["moonkeeper.job.control_keys"] = "moonkeeper.util.control_keys",
    ["moonkeeper.job.stored"] = "moonkeeper.util.stored",
  } do
    t.ok(require(former) == require(current), former)
  end
end)
