-- Reports each state event to http://proxy.example/, and fails unless the server accepts the report.
local mk = require "moonkeeper"

mk.config.get("revision", 0) -- A change restarts the app.

local function report(ev)
  local body = ("%s %s"):format(ev.name, ev.leader_id or ev.id or ev.to or ev.reason or "")
  assert(assert(mk.http.post("http://proxy.example/", { body = body })).status == 200, "the proxy is down")
  mk.emit "reporter.finished"
end

for _, event in ipairs(mk.config.get "events") do
  mk.on(event, function(ev)
    if mk.config.get("waits_for_leader", false) then assert(mk.raft.wait_leader()) end
    if mk.config.get("sleep_ms", 0) > 0 then mk.task.sleep(mk.config.get "sleep_ms") end
    if mk.config.get("spawns", false) then mk.task.spawn(report, ev) else report(ev) end
  end, { timeout_ms = mk.config.get("timeout_ms", 5000) })
end

mk.while_leader("work", function() mk.emit("work.started") end)
