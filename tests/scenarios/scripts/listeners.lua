-- Counts the events received by two commit hooks: one starts at the next commit, and one replays
-- the whole log.
local mk = require "moonkeeper"

for name, from in pairs { from_now = false, from_one = 1 } do
  local seen = mk.metrics.counter(name .. "_total")
  mk.on("commit", function()
    seen:add()
  end, { name = name, from_index = from or nil })
end
