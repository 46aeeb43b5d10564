-- Publishes increasing versions. Bug: a request that has timed out can still overwrite a later one.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.while_leader("publish", function(lead)
  while true do
    local version = assert(mk.kv.set("version", true, { fence = lead })).index
    local fence = is_corrected and version or lead.token
    mk.http.post(
      "http://store.example/",
      { body = tostring(version), headers = { fence = tostring(fence) } }
    )
    mk.task.sleep(2000)
  end
end)
