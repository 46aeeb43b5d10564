-- Tells callers which version is on trial on this node, or 0. The key `delay` extends the trial.
local mk = require "moonkeeper"

mk.cluster.handle("trial", function()
  return (mk.health.trial() or {}).version or 0
end)

mk.health.on_trial_end(function()
  local reason = mk.kv.get "delay"
  assert(reason ~= "raise", "the check is broken")
  return reason
end)
