-- Runs a report once for each period of 20 s. Bug: the wall clock is assumed never to go back.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.while_leader("report", function(lead)
  while true do
    local period = mk.time.wall_ms() // 20000
    local last, _, record = mk.kv.get "period"
    local version = record and record.version or 0
    local is_due = period ~= last
    if is_corrected then
      is_due = not last or period > last
    end
    if is_due and mk.kv.set("period", period, { if_version = version, fence = lead }) then
      mk.exec.run { "report", tostring(period) }
    end
    mk.task.sleep(1000)
  end
end)
