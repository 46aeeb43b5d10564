-- Reports what mk.raft.is_leader() returns in the hooks for a promotion, and in that for step_down.
local mk = require "moonkeeper"

local function report(ev)
  local body = ("%s %s"):format(ev.name, mk.raft.is_leader())
  mk.http.post("http://proxy.example/", { body = body, check = true })
end

mk.on("role_change", function(ev)
  if ev.to == "leader" then
    report(ev)
  end
end)
mk.on("leader_elected", function(ev)
  if ev.is_self then
    report(ev)
  end
end)
mk.on("leader_ready", report)
mk.on("step_down", report)
