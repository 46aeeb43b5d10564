-- Tests settings of bundled:leader on a simulated cluster. To test your own, replace `settings`
-- with the name of their file. Run `moonkeeper test leader_test.lua` in this directory.
local t = require "moonkeeper.test"

local settings = {
  programs = {
    { name = "poller", argv = { "/usr/local/bin/poller", "--once-per", "10s" } },
  },
}

t.it("moves the poller when its host fails", function()
  local c <close> = t.cluster { scripts = { "bundled:leader" }, config = settings }
  local poller = "/usr/local/bin/poller"
  c:program(poller)
  c:start()
  local first = c:run_until(function()
    return c:programs(poller)[1]
  end, 60000)
  c:crash(first.node, { host = true }) -- The whole host loses power.
  c:run_until(function()
    return c:programs(poller)[2]
  end, 60000)
  c:check_no_overlap { program = poller }
end)
