-- Sends a report every second. Bug: a failure is only a warning, however long it lasts.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.on("step_down", function()
  mk.health.clear "report"
end)

mk.while_leader("report", function()
  while true do
    local response = mk.http.post("http://shop.example/", { timeout_ms = 2000 })
    if response and response.status == 200 then
      mk.health.clear "report"
    else
      mk.health.report(
        "report",
        { severity = is_corrected and "error" or "warning", cause = "cannot send" }
      )
    end
    mk.task.sleep(1000)
  end
end)
