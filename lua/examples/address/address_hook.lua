-- Do not deploy this hook. It shows the mistake that address.lua avoids.
local mk = require "moonkeeper"

mk.on("leader_ready", function() -- Wrong: a late request of the previous leader undoes this one.
  mk.http.post(
    "https://cloud.example/addresses/web",
    { json = { host = mk.info().id }, check = true }
  )
end)
