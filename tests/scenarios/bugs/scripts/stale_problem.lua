-- Sends a report every second. Bug: a leader that steps down leaves its problem behind.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

if is_corrected then
  mk.on("step_down", function()
    mk.health.clear "report"
  end)
end

mk.while_leader("report", function()
  while true do
    local response = mk.http.post("http://shop.example/", { timeout_ms = 2000 })
    if response and response.status == 200 then
      mk.health.clear "report"
    else
      mk.health.report("report", { cause = "cannot send" })
    end
    mk.task.sleep(1000)
  end
end)
