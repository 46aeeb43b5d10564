-- Emits "election.seen" for each call of a hook for an election event.
local mk = require "moonkeeper"

local function record(hook)
  return function(ev)
    local status = mk.raft.status()
    mk.emit("election.seen", {
      hook = hook,
      event = ev.name,
      term = ev.term,
      is_self = ev.is_self,
      replayed = ev.replayed,
      status = {
        role = status.role,
        leader_id = status.leader_id,
        leader_ready = status.leader_ready,
      },
    })
  end
end

mk.config.get("revision", 0) -- A change restarts the app.
if mk.config.get("waits", false) then
  mk.raft.wait_leader()
end

-- The order of registration is the reverse of the order of the events.
for _, event in ipairs { "leader_ready", "leader_elected", "term_change" } do
  mk.on(event, record "named", { name = "named" })
  mk.on(event, record "unnamed")
  mk.on(event, record "once", { once = true })
  mk.on(event, record "replay", { name = "replay", replay = true })
  if mk.config.get("adds_hook", false) then
    mk.on(event, record "added", { name = "added" })
  end
end

mk.task.spawn(function()
  mk.on("leader_elected", record "spawned", { name = "spawned" })
  mk.raft.wait_leader()
  mk.task.sleep(500)
  mk.on("leader_elected", record "late", { name = "late" })
end)
