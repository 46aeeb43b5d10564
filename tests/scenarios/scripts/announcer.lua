-- Requests the URL in its settings whenever it starts.
local mk = require "moonkeeper"

local url = mk.config.get "url"
mk.task.spawn(function()
  assert(mk.http.get(url))
end)
