-- Control records hold the states that operators set, such as a paused job or a draining node.
-- Commands write them with moonkeeper.cli.control, and the scripts on every node follow them.
--
--   mk.control/KIND/NAME   { state, action, user, at_ms, ... }
--
-- `state` is present while the record is in effect, and `moonkeeper status` then lists it. `action`
-- describes the command for the event history. A state is lifted by a record without `state` rather
-- than by a deletion, which could not name the user.
local core = require "moonkeeper.core"
local follow = require "moonkeeper.api.kv.follow"
local keys = require "moonkeeper.util.control_keys"

local controls = { PREFIX = keys.PREFIX, key = keys.path, read = keys.read }

-- Calls fn(name, record, version) for each existing record of a kind and for each change, and
-- fn(nil) once the existing records have been delivered. The record is nil if the key was deleted
-- or has no valid value.
function controls.watch(kind, fn)
  core.spawn_shared(follow, controls.key(kind, ""), function(name, value, version)
    fn(name, (keys.read(value)), version)
  end)
end

return controls
