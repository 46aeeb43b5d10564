-- Keeps offline members out of each host's proxy. Bug: the retry of a failed call finds nothing to
-- do.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local is_removed = {}

mk.on("node_offline", function(ev)
  is_removed[ev.id] = true
  mk.exec.run({ "set", "closed", ev.id }, { timeout_ms = 5000, check = true })
end)

mk.on("node_online", function(ev)
  if is_removed[ev.id] ~= false or is_corrected then
    is_removed[ev.id] = false
    mk.exec.run({ "set", "open", ev.id }, { timeout_ms = 5000, check = true })
  end
end)
