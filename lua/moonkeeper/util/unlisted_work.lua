-- Reports the work that an app has defined, but that commands cannot find yet.
--
-- An app counts as running before its singletons are in the node's status, and before its jobs are
-- in the replicated state. The field `unlisted_work` of its status covers that time, so that a
-- command can wait instead of denying that the work exists.
local core = require "moonkeeper.core"

local unlisted_work = {}

local subjects = {}

--- Sets or clears a key of the field.
---@param subject string "singletons", or "queue NAME".
function unlisted_work.set(subject, is_unlisted)
  local value = is_unlisted or nil
  if subjects[subject] ~= value then
    subjects[subject] = value
    core.publish_status("unlisted_work", subjects)
  end
end

return unlisted_work
