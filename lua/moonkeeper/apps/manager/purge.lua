-- Deletes what this node has saved about a purged app. The files that the app has written, the
-- markers of its failed cleanups and the event history remain. job_output deletes the output of its
-- queues.
local host = require "moonkeeper.apps.host"
local kept_files = require "moonkeeper.apps.manager.kept_files"

--- Returns true if nothing is left on disk. Most files are rewritten in the background, so a caller
--- that needs to know repeats the call.
return function(name)
  local is_complete = true
  -- Deletes the positions of the app's commit hooks, and then their gaps, which are the reports of
  -- missed entries. discard_gaps() returns true if there were any.
  host.retire_positions(name)
  if host.discard_gaps(name) then
    is_complete = false
  end
  if host.state().event_history then
    local is_trace_gone = require("moonkeeper.apps.manager.saved_trace").discard(name)
    local is_output_gone = require("moonkeeper.apps.manager.failure_output").discard(name)
    is_complete = is_complete and is_trace_gone and is_output_gone
  end
  -- This follows failure_output.discard(), which waits until the saved lines have been restored to
  -- the logs.
  host.discard_logs(name)
  -- An app that was once local has left a copy of its source and settings. Writing no data removes
  -- the file.
  if not kept_files.write(host.SAVED_APPS_DIR .. name, "") then
    is_complete = false
  end
  return is_complete
end
