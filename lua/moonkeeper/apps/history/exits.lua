-- Records how the previous process of this node ended, unless it was shut down. Three such exits
-- within an hour are a warning.
--
-- A guardian that has survived the process knows the reason. Otherwise, the evidence is a file that
-- exists from the start until a graceful shutdown, and contains the host's boot ID.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local store = require "moonkeeper.apps.history.store"

local FILE = ".mk-running"
-- The times of the latest exits. The journal cannot provide them, because it merges repeated
-- events.
local TIMES_FILE = ".mk-exits"
local REPEATED_EXITS = 3
local WINDOW_MS = 60 * 60 * 1000
local NODE = core.info().id

local exits = {}

local is_stopping = false

-- Returns a partial record, or nil after a graceful shutdown. `process` is the reply to the request
-- "diagnostics", and `previous_boot_id` the contents of FILE, if it exists.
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

-- Returns the Unix times of the latest unplanned exits, newest first.
local function read_times()
  local times = {}
  local text = core.fs.read(TIMES_FILE) or ""
  for digits in text:gmatch "%d+" do
    times[#times + 1] = math.tointeger(tonumber(digits))
  end
  return times
end

local function add_time(times, time_ms)
  table.insert(times, 1, time_ms)
  core.fs.write(TIMES_FILE, table.concat(times, "\n", 1, math.min(#times, REPEATED_EXITS)))
end

-- Shows the warning until the oldest of the exits has left the window.
local function warn_of_repetition(oldest_ms)
  local age_ms = math.abs(core.wall_ms() - oldest_ms) -- The clock may have been set back.
  if age_ms >= WINDOW_MS then
    return
  end
  local cause = ("%s has had at least %d unplanned exits within an hour"):format(
    NODE,
    REPEATED_EXITS
  )
  host.set_problem("repeated_exits", "", cause)
  core.sleep(WINDOW_MS - age_ms)
  host.set_problem("repeated_exits", "", nil)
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
    record.source = "node"
    record.subject = NODE
    record.severity = "error"
    -- If the time of the exit is unknown, it is listed just before the start of this process.
    record.time_ms = record.time_ms or started_ms - 1
    store.record(record)
  end
  -- The calls above yield, so mark_shutdown() may have run already, and the file must not return
  -- then. A failed write is ignored: saving the journal then fails too, and store.lua reports that.
  if not is_stopping then
    core.fs.write(FILE, process.boot_id)
  end
  local times = read_times()
  if record then
    add_time(times, record.time_ms)
  end
  if times[REPEATED_EXITS] then
    core.spawn_shared(warn_of_repetition, times[REPEATED_EXITS])
  end
end

--- Marks the shutdown of this process as graceful.
function exits.mark_shutdown()
  is_stopping = true
  core.fs.remove(FILE)
end

return exits
