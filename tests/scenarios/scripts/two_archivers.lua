-- Two unnamed hooks as in archiver.lua, but each with its own text. `is_swapped` reverses their
-- order.
local mk = require "moonkeeper"

local function send(label, ev)
  local body = tostring(ev.args.value)
  local response = assert(mk.http.post("http://archive.example/" .. label, { body = body }))
  assert(response.status == 200, "the archive is down")
end

local function send_a(ev)
  if ev.args.key == "k" then
    send("a", ev)
  end
end
local function send_b(ev)
  if ev.args.key == "k" then
    send("b", ev)
  end
end

local is_swapped = mk.config.get("is_swapped", false)
for _, fn in ipairs(is_swapped and { send_b, send_a } or { send_a, send_b }) do
  mk.on("commit", fn, { machine = "kv", cmd = "set" })
end
