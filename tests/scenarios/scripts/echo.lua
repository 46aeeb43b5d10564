-- On one node, a commit hook answers each write of the key "in" by setting the key in the settings.
local mk = require "moonkeeper"

mk.on("commit", function(ev)
  if ev.args.key == "in" and mk.info().id == mk.config.get "node" then
    assert(mk.kv.set(mk.config.get "key", ev.index))
  end
end, { machine = "kv", cmd = "set" })
