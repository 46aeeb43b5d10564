-- An app of the aging test. Each deployment replaces the placeholders, so that all of its names are
-- new.
local mk = require "moonkeeper"

local NAME, TASKS = "{name}", 5

local queue = mk.queue "{app}"
queue:define(NAME, function()
  return true
end)

local commits = mk.metrics.counter("commits_total", { name = NAME })
mk.on("commit", function()
  commits:add()
end, { name = NAME, machine = "mk.apps" })

mk.while_leader(NAME, function(lead)
  mk.kv.set("changing/leader", NAME, { fence = lead })
end)
mk.singleton(NAME, function(held)
  mk.kv.set("changing/holder", NAME, { fence = held })
end)

mk.command("work", function()
  local ids = {}
  for i = 1, TASKS do
    ids[i] = assert(queue:submit(NAME, i, { idempotency_key = NAME .. "/" .. i }))
  end
  for _, id in ipairs(ids) do
    assert(queue:wait(id))
  end
end, { help = "Run some tasks" })
