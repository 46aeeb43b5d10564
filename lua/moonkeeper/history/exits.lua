-- Records how the previous process of this node ended, unless it was shut down.
--
-- A guardian that has survived the process knows the reason. Otherwise, the evidence is a file that exists
-- from the start until a graceful shutdown, and contains the host's boot ID.
local core = require "moonkeeper.core"
local store = require "moonkeeper.history.store"

local FILE = ".mk-running"
local NODE = core.info().id

local exits = {}

local is_stopping = false

-- Returns a partial record, or nil after a graceful shutdown.
local function explain(process, previous_boot_id)
  local exit = process.last_exit
  if exit then
    return {
      kind = "node_crashed",
      time_ms = exit.time_ms,
      backtrace = exit.backtrace,
      build_id = exit.build_id,
      message = ("%s crashed: its process %s"):format(NODE, exit.reason),
    }
  end
  if not previous_boot_id then
    return nil
  end
  local cause = "its host lost power or was reset"
  if previous_boot_id == process.boot_id then
    cause = "its service was killed or had a fatal error, and its host did not reboot"
  end
  return {
    kind = "node_interrupted",
    message = ("%s had stopped without a shutdown: %s"):format(NODE, cause),
  }
end

--- Records the end of the previous process, and marks this one as running.
---@param started_ms integer Unix time at which this process started.
function exits.record_previous(started_ms)
  local process = core.request "diagnostics"
  if not process then
    return -- The node is already stopping.
  end
  local record = explain(process, (core.fs.read(FILE)))
  if record then
    record.source, record.subject, record.severity = "node", NODE, "error"
    record.time_ms = record.time_ms or started_ms - 1
    store.record(record)
  end
  -- If this write fails, so does that of the journal, which reports the problem.
  if not is_stopping then
    core.fs.write(FILE, process.boot_id)
  end
end

--- Marks the shutdown of this process as graceful.
function exits.mark_shutdown()
  is_stopping = true
  core.fs.remove(FILE)
end

return exits
