-- Appends each command of the key-value store to files/audit.log in the data directory of every
-- node. Entries can be repeated, so skip any index that you have already read. A crash can also
-- leave an incomplete line.
--
--   moonkeeper apps deploy audit audit.lua
local mk = require "moonkeeper"

local function format(index, what, args)
  local is_json, text = pcall(mk.json.encode, args) -- A binary value must not block the hook.
  if not is_json then
    text = mk.base64.encode(mk.msgpack.encode(args))
  end
  return ("%d %s %s\n"):format(index, what, text)
end

mk.on("commit", function(events)
  local lines = {}
  for i, ev in ipairs(events) do
    lines[i] = format(ev.index, ev.cmd, ev.args)
  end
  assert(mk.fs.append("audit.log", table.concat(lines)))
end, {
  name = "audit",
  machine = "kv",
  batch = 1000,
  on_gap = function(gap)
    assert(mk.fs.append("audit.log", format(gap.to, "gap", gap)))
  end,
})
