-- Formats a volume once. Bug: a failed read is mistaken for a missing key.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.while_leader("format", function(lead)
  while true do
    local is_formatted, err = mk.kv.get "formatted"
    local opts = { fence = lead, if_version = is_corrected and 0 or nil }
    if not is_formatted and not (err and is_corrected) and mk.kv.set("formatted", true, opts) then
      mk.exec.run { "mkfs" }
    end
    mk.task.sleep(5000)
  end
end)
