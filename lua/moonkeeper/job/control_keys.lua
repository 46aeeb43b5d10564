-- The keys of the control records; see job.controls. Both nodes and clients load this module.
--
-- The prefix also appears in src/auth/internal.h and src/daemon/dashboard/overview.js.
local keys = { PREFIX = "mk.control/" }

function keys.path(kind, name) return ("%s%s/%s"):format(keys.PREFIX, kind, name) end

return keys
