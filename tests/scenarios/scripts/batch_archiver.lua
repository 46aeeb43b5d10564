-- Like archiver.lua, but sends one request for each batch, with the first two characters of each
-- value.
local mk = require "moonkeeper"

mk.on("commit", function(events)
  local values = {}
  for i, ev in ipairs(events) do
    assert(ev.args.value ~= "bad", "the value is invalid")
    values[i] = tostring(ev.args.value):sub(1, 2)
  end
  assert(mk.http.post("http://archive.example/a", { body = table.concat(values, ",") }))
end, { name = "a", machine = "kv", cmd = "set", batch = 4 })
