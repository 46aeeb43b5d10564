-- Holds each host's traffic while there is no leader. Bug: a crash can prevent the record of the
-- hold.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.on("leader_lost", function()
  mk.exec.run({ "set", "closed" }, { timeout_ms = 5000 })
  repeat
    mk.task.sleep(10)
  until mk.fs.write("held", "")
end)

mk.on("leader_elected", function()
  local record, err = mk.fs.read "held"
  if record or err.code ~= "not_found" or is_corrected then
    mk.exec.run({ "set", "open" }, { timeout_ms = 5000, check = true })
    mk.fs.remove "held"
  end
end)
