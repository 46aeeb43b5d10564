-- Script for `moonkeeper demo`. Logs the hooks that fire on each node and writes a heartbeat key
-- from the leader.
local mk = require "moonkeeper"
local me = mk.info().id

mk.on("leader_elected", function(ev)
  mk.log.info(ev.is_self and "hook leader_elected: leading" or "hook leader_elected: following",
    { leader = ev.leader_id, term = ev.term })
end)

mk.on("leader_ready", function(ev)
  mk.log.info("hook leader_ready", { term = ev.term, token = ev.token })
end)

mk.on("leader_lost", function(ev)
  mk.log.info("hook leader_lost", { leader = ev.last_leader_id, reason = ev.reason })
end)

-- A restarted node receives the commits that it missed, so only recent ones are logged.
mk.on("commit", function(ev)
  local is_recent = mk.time.wall_ms() - ev.time_ms < 1000
  if is_recent and ev.kind == "command" and ev.cmd == "set" and ev.args.key ~= "demo/heartbeat" then
    mk.log.info("hook commit", { index = ev.index, key = ev.args.key, value = tostring(ev.args.value) })
  end
end)

mk.on("shutdown", function()
  mk.log.info("hook shutdown")
end)

-- Starts when the leader is ready and stops before its lease can expire.
mk.while_leader("heartbeat", function(lead)
  mk.log.info("while_leader: heartbeat started", { token = lead.token })
  while true do
    mk.kv.set("demo/heartbeat", { node = me, term = lead.term })
    mk.task.sleep(500)
  end
end)
