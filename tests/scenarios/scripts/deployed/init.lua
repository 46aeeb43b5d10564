-- An app for deployment tests. It serves its `label` at /label, and the setting `fault` makes it
-- fail.
local mk = require "moonkeeper"
local faults = require "lib.faults"

local label, fault = mk.config.get("label", ""), mk.config.get("fault", false)
if fault then
  faults[fault]()
end
mk.http.route("GET", "/label", function()
  return { body = tostring(label) }
end)
mk.emit("deployed.started", { label = label })
