-- Announces each leadership. Bug: the hook can run again after its request has arrived.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.on("leader_ready", function(ev)
  local notice = { id = ev.term, is_idempotent = is_corrected }
  mk.http.post("http://chat.example/", { json = notice, timeout_ms = 2000, check = true })
end)
