-- Runs the program "web" as a singleton that prefers n1.
local mk = require "moonkeeper"

mk.singleton("web", function(_, singleton)
  local hang_ms = mk.kv.get "hang_ms"
  if hang_ms then
    mk.task.sleep(hang_ms)
    return singleton:fail "timeout"
  end
  local process = mk.exec.spawn { mk.config.get("program", "web") }
  if process then
    process:wait()
  end
  singleton:fail "web has exited"
end, { prefer = { "n1" }, nodes = mk.config.get "nodes", labels = mk.config.get "labels" })
