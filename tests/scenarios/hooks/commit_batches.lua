-- The option `batch` of commit hooks.
local t = require "moonkeeper.test"
local apps = require "lib.apps"
local archive = require "lib.archive"
local core = require "moonkeeper.core"

t.requires "sim"

-- Returns a cluster whose hook is busy with the value 0 for a second.
local function start_busy()
  local c, a = archive.start(apps.deployed "tests/scenarios/scripts/batch_archiver.lua", { n = 1 })
  a.delay_ms = 1000
  a:write(0)
  c:run_for(100)
  t.eq(a:list(1), "0", "the hook does not wait for further entries")
  a.delay_ms = nil
  return c, a
end

for _, source in ipairs { "memory", "the log" } do
  t.it(
    ("a batch has the matching entries from %s, up to its limit [slow]"):format(source),
    function()
      local c <close>, a = start_busy()
      a:write(1, 2)
      t.ok(c:propose("kv", "delete", { key = "k" }))
      a:write(3, 4, 5, 6)
      if source == "the log" then
        c:stop(1)
        c:restart(1)
      end
      c:run_for(3000)
      t.eq(a:list(1), "0 1,2,3,4 5,6")
    end
  )
end

t.it("a batch is limited by the size of its entries [slow]", function()
  local c <close>, a = start_busy()
  a:write(("a"):rep(100000), ("b"):rep(100000), ("c"):rep(300000), 1)
  c:run_for(3000)
  t.eq(a:list(1), "0 aa,bb cc 1")
end)

t.it("an operator sees and skips only the entry that fails [slow]", function()
  local c <close>, a = start_busy()
  local function skip(index)
    return t.ok(
      core.request("node_call", c.number, 1, "hook_skip", { "n1", "batch_archiver", index })
    ).hooks
  end
  c:allow_errors "the value is invalid"
  local first, bad = a:write(1), a:write(2, "bad")
  a:write(3, 4, 5, 6, 7, 8)
  while a:list(1) == "0" do
    t.eq(skip(first), 0)
    c:run_for(20)
  end
  c:run_for(12000)
  local problem = a:problem(1, "hook_failing")
  t.match(problem.cause, "keeps failing on entry " .. bad)
  t.match(problem.remedy, ("from %d .* skip batch_archiver %d %%-%%-hook "):format(bad, bad))
  t.eq(skip(bad), 1)
  c:run_for(500)
  t.eq(a:list(1), "0 1 2 3,4 5,6,7,8")
end)

t.it("an invalid batch size is an error", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  for _, case in ipairs { { "commit", 0 }, { "commit", 1001 }, { "commit", true }, { "snapshot", 1 } } do
    t.match(
      c:node(1):eval(
        [[
      local event, batch = ...
      return select(2, pcall(mk.on, event, print, { batch = batch }))
    ]],
        table.unpack(case)
      ),
      "option batch must be an integer from 1 to 1000"
    )
  end
end)
