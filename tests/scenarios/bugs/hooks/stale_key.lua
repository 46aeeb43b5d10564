-- Stores the name of the leader. Bug: a former leader can still write it.
local mk = require "moonkeeper"
local opts = {}
if not mk.config.get "is_corrected" then
  opts.fence = false
end

mk.on("leader_elected", function(ev)
  if ev.is_self then
    mk.exec.run({ "prepare" }, { timeout_ms = 5000, check = true })
    assert(mk.kv.set("leader", ev.leader_id, opts))
  end
end)
