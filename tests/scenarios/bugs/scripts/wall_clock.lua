-- Runs a report once for each period of 20 s. Bug: the wall clock is assumed never to go back.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.while_leader("report", function(lead)
  while true do
    local period = mk.time.wall_ms() // 20000
    local last, version = mk.kv.get "period"
    local is_due = period ~= last
    if is_corrected then is_due = not last or period > last end
    if is_due and mk.kv.set("period", period, { if_version = last and version or 0, fence = lead }) then
      mk.exec.run { "report", tostring(period) }
    end
    mk.task.sleep(1000)
  end
end)
