-- luacheck: no max line length
-- worker.lua: runs a process only on the leader
local mk = require "moonkeeper"
mk.while_leader("worker", function(lead)
  while true do
    local p = assert(mk.exec.spawn(mk.config.get("worker.argv"), {
      stdout = "log",
      stderr = "log",
      stop_signal = "TERM",
      stop_ms = 5000,
      env = { FENCING_TOKEN = tostring(lead.token) },
    }))
    local st = p:wait()
    mk.log.warn("worker exited", { code = st.code, signal = st.signal })
    mk.task.sleep(1000)
  end
end, { grace_ms = 6000 }) -- a leadership transfer waits up to 6 s for the process to exit
