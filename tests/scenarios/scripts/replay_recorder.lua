-- Records the changes to the key "k" that hooks and watches receive, and returns them in response
-- to calls on the topic "seen".
local mk = require "moonkeeper"

local seen = { hook = "", hook_from = "", watch = "", watch_from = "", members = "" }

local function record(name, value)
  seen[name] = seen[name] .. value
end

for name, from in pairs { [""] = false, _from = 1 } do
  mk.on("commit", function(ev)
    if ev.cmd == "set" and ev.args.key == "k" then
      record("hook" .. name, ev.args.value)
    end
  end, { from_index = from or nil })
  mk.task.spawn(function()
    for ev in mk.kv.watch("k", { from_index = from or nil }) do
      record("watch" .. name, ev.value or ev.type)
    end
  end)
end
mk.on("member_removed", function(ev)
  record("members", ev.id)
end)
mk.cluster.handle("seen", function()
  return seen
end)
