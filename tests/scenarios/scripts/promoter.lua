-- Leader-only work that defers the commands in `cleanups`, runs "work", and then sleeps for
-- `sleep_ms`.
local mk = require "moonkeeper"

mk.while_leader(mk.config.get "name" or "role", function()
  for _, name in ipairs(mk.config.get "cleanups" or { "undo" }) do
    mk.exec.defer({ name }, { timeout_ms = (mk.config.get "timeouts" or {})[name] })
  end
  assert(assert(mk.exec.run { "work" }).code == 0, "the work has failed")
  mk.task.sleep(mk.config.get "sleep_ms" or 0)
end)
