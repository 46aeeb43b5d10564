-- The leader reports a member that is offline. Bug: it repeats a request whose reply was lost.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.on("node_offline", function(ev)
  if not mk.raft.is_leader() then
    return
  end
  local notice =
    { id = ("%s %s"):format(ev.id, math.random(1 << 40)), is_idempotent = is_corrected }
  for _ = 1, 3 do
    if mk.http.post("http://chat.example/", { json = notice, timeout_ms = 2000 }) then
      return
    end
  end
end)
