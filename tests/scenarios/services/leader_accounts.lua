-- The setting `user` of the bundled scripts whose programs run on the leader.
local t = require "moonkeeper.test"

t.requires "sim"

local SETTINGS = {
  leader = { programs = { { name = "p", argv = { "program" }, user = "ann" } } },
  notify = { argv = { "program" }, user = "ann", events = { "leader_elected" } },
  backup = { argv = { "program" }, user = "ann", directory = "/backups", timeout_ms = 2000 },
}

local function start(script, program)
  local c = t.cluster { n = 1, scripts = { "bundled:" .. script }, config = SETTINGS[script] }
  c:allow_user "ann"
  c:program("program", program)
  c:program("sh", { run_ms = 10, stdout = "/backups/file\n" })
  c:start()
  return c
end

for _, script in ipairs { "leader", "notify", "backup" } do
  t.it(script .. " runs its program under the account, and reports a host that lacks it", function()
    local c <close> = start(script, { run_ms = script == "leader" and math.huge or 100 })
    c:run_for(5000)
    t.eq(c:programs("program")[1].user, "ann")
    c:allow_user("ann", { allowed = false })
    c:run_for(5000)
    t.match(c:wait_leader():status().problems[1].cause, "the account ann is not allowed")
  end)
end

t.describe("an upload under another account", function()
  local function fetch_record(c)
    c:run_for(5000)
    return t.ok(c:wait_leader():eval "return (mk.kv.get 'backup/last')")
  end

  t.it("completes the backup", function()
    local c <close> = start("backup", { run_ms = 10 })
    t.eq(fetch_record(c).completed, 1)
  end)

  for _, case in ipairs {
    { "it hangs", "timed out", {} },
    { "it exits with an error", "failed %(3%)", { run_ms = 0, code = 3 } },
  } do
    t.it("fails if " .. case[1], function()
      local c <close> = start("backup", case[3])
      t.match(fetch_record(c).err, case[2])
      t.ok(c:programs("program")[1].ended_ms)
    end)
  end
end)
