-- Records the key of each kv command whose name is config.cmd. The hook blocks when it receives the
-- key "block".
local mk = require "moonkeeper"

mk.on("commit", function(ev)
  mk.emit("hook.called", ev.cmd .. " " .. ev.args.key)
  if ev.args.key == "block" then
    mk.task.sleep(1000)
  end
end, { name = "filtered", machine = "kv", cmd = mk.config.get "cmd" })
