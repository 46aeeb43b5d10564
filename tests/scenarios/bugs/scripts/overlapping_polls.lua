-- Applies the latest version. Bug: the reply to a poll can arrive after that to the next one.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local function poll()
  local response = mk.http.get "http://config.example/"
  if response and response.status == 200 then
    mk.exec.run { "apply", response.body }
  end
end

mk.while_leader("poll", function()
  while true do
    if is_corrected then
      poll()
    else
      mk.task.spawn(poll)
    end
    mk.task.sleep(2000)
  end
end)
