-- The holder of a singleton publishes its name. Bug: without the token, it can overwrite its
-- successor's.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.singleton("server", function(held)
  local update = { name = mk.info().id, token = is_corrected and held.token or nil }
  mk.http.post("http://registry.example/", { json = update, timeout_ms = 30000, check = true })
  mk.exec.run({ "server" }, { check = true })
end)
