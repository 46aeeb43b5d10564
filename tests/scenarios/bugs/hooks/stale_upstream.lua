-- Points each host's proxy at the leader. Bug: a program that fails is not run again.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.on("leader_elected", function(ev)
  mk.exec.run({ "set", ev.leader_id }, { timeout_ms = 5000, check = is_corrected })
end)
