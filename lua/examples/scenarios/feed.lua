-- The app that feed_test.lua monitors.
local mk = require "moonkeeper"

mk.singleton("feed", function()
  while true do
    -- After an error, another node takes over.
    mk.http.post("http://feed.example/", { timeout_ms = 2000, check = true })
    mk.task.sleep(1000)
  end
end)
