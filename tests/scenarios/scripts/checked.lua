-- Makes a checked call that involves the setting `secret`. The setting `call` is "program" or
-- "request".
local mk = require "moonkeeper"

local secret = mk.config.get "secret"

mk.timer.after(100, function()
  if mk.config.get "call" == "request" then
    mk.http.get(("http://%s.example/503"):format(secret:lower()), { check = true })
  end
  local _, err = pcall(mk.exec.run, { "exit", "12", secret }, { check = true })
  -- A later failure must not change the report.
  pcall(mk.exec.run, { "exit", "1" }, { check = true })
  error(err)
end)
