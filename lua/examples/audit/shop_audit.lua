-- Appends the commands for keys under shop/ to files/shop.log on every node. It misses
-- transactions, which have no `key`; changes.lua sees them.
--
--   moonkeeper apps deploy shop_audit shop_audit.lua
local mk = require "moonkeeper"

mk.on("commit", function(ev)
  local key = ev.args.key
  if key and key:find "^shop/" then
    assert(mk.fs.append("shop.log", ("%d %s %s\n"):format(ev.index, ev.cmd, key)))
  end
end, {
  name = "shop",
  machine = "kv",
  on_gap = function(gap)
    assert(mk.fs.append("shop.log", gap.to .. " gap\n"))
  end,
})
