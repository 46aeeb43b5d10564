-- Publishes the leader. Bug: without the term, a delayed request overwrites that of the next
-- leader.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.on("leader_elected", function(ev)
  if ev.is_self then
    local update = { name = ev.leader_id, token = is_corrected and ev.term or nil }
    mk.http.post("http://registry.example/", { json = update, timeout_ms = 4000, check = true })
  end
end)
