-- One second after it starts on n2, makes one call of each kind. Emits the outcome of each call.
local mk = require "moonkeeper"

local function report(name, _, err)
  mk.emit("caller.result", { name = name, code = type(err) == "table" and err.code or "ok" })
end

mk.emit "caller.started"
if mk.info().id ~= "n2" then return end

mk.task.spawn(function()
  mk.task.sleep(1000)
  report("write", mk.kv.set("color", "blue", { timeout_ms = 2000 }))
  report("read", mk.kv.get "color")
  report("http", mk.http.post("http://bank.example/pay", { timeout_ms = 3000 }))
  report("program", mk.exec.run { "ship", "box" })
  mk.lock.with("job", function() mk.task.sleep(100) end)
  mk.kv.get("color", { read = "local" })
end)
