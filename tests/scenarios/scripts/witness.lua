-- Sends a request to the test server when this node applies the log entry that marks a notification
-- as accepted, and emits an event when it starts. Used by tests/scenarios/lib/notices.lua.
local mk = require "moonkeeper"

mk.emit "witness.started"

mk.on("commit", function(ev)
  if ev.kind ~= "command" or ev.machine ~= "kv" or ev.err then
    return
  end
  for _, op in ipairs(ev.args.ops or { ev.args }) do
    local value = type(op.value) == "table" and op.value
    if value and value.state == "accepted" then
      mk.http.get("http://witness.example/?" .. value.id)
    end
  end
end, { from_index = 1 }) -- Every node may crash before it has sent its request.
