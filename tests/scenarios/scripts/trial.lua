-- Tells callers which version is on trial on this node, or 0.
local mk = require "moonkeeper"

mk.cluster.handle("trial", function() return (mk.health.trial() or {}).version or 0 end)
