-- The job of `moonkeeper demo` runs on one node, never goes back to an earlier step, and always
-- resumes.
local t = require "moonkeeper.test"

t.it("bundled:demo resumes from its checkpoint", function()
  local c <close> = t.cluster { scripts = { "bundled:demo" } }
  local step = 0
  c:program("sleep", function()
    local progress = c:query("kv", "get", { key = "demo/progress" })
    if progress and progress.value then
      t.ge(progress.value.step, step, "the checkpoint")
      step = progress.value.step
    end
    return { run_ms = 2000 }
  end)
  c:start()
  c:explore { for_ms = 15000 }
  local reached = step
  c:run_until(function()
    return step > reached
  end, 20000, "the job continues")
  c:check_no_overlap { program = "sleep" }
end, { modes = { "sim" } })
