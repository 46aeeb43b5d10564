local mk = require "moonkeeper"

mk.while_leader("poll", function()
  while true do
    mk.http.get("http://rates.example/", { check = true })
    mk.task.sleep(5000)
  end
end)
