-- Saves the output of each worker's latest failure, and returns it to `apps logs` after a restart
-- of the node. Output can contain secrets, so it stays on this node and is not part of the event
-- history.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local task = require "moonkeeper.api.task"

local FILE = ".mk-failure-output"
local FAILURES_MAX = 128
local KEEP_MS = 7 * 24 * 3600 * 1000
local PAUSE_MS = 5000 -- between two saves
local SHUTDOWN_MS = 500 -- limit for the last save

local failures = core.array {} -- { app, job, time_ms, output }, oldest first
-- The file has output of a purged app while these two counters differ.
local purges = 0
local saved_purges = 0
local loaded = task.event()
local unsaved = task.event()

-- Reads the file, and returns its lines to the apps' logs. Expired failures are left out of the
-- next save.
local function load()
  local data, err = core.fs.read(FILE)
  if not data then
    if err.code ~= "not_found" then
      error(err, 0)
    end
    return
  end
  for _, failure in ipairs(assert(core.msgpack.decode(data))) do
    if core.wall_ms() - failure.time_ms > KEEP_MS then
      unsaved:set()
    else
      for line in failure.output:gmatch "[^\n]+" do
        host.restore_output(failure.app, failure.job, failure.time_ms, line)
      end
      failures[#failures + 1] = failure
      task.checkpoint()
    end
  end
end

local function save()
  local purges_at_start = purges -- A purge during the write needs another save.
  unsaved:clear()
  local _, err = core.fs.write(FILE, core.msgpack.encode(failures), { mode = "0600" })
  host.set_problem(
    "history_not_saved",
    "output",
    err and "cannot save a worker's output: " .. tostring(err)
  )
  if err then
    unsaved:set()
  else
    saved_purges = purges_at_start
  end
end

core.spawn_work(function()
  local ok, err = pcall(load)
  if not ok then
    core.log("warn", "cannot read the saved output; replacing it", { err = tostring(err) })
  end
  loaded:set()
  while unsaved:wait() do
    save()
    core.sleep(PAUSE_MS)
  end
end)

-- A new failure replaces the previous one of the same worker.
core.on("moonkeeper.failure_output", function(ev)
  loaded:wait()
  local new = ev.payload
  for i = #failures, 1, -1 do
    if failures[i].app == new.app and failures[i].job == new.job then
      table.remove(failures, i)
    end
  end
  if #failures >= FAILURES_MAX then
    table.remove(failures, 1)
  end
  failures[#failures + 1] = new
  unsaved:set()
end, { name = "output" })

core.on("shutdown", function()
  if unsaved.is_set then
    task.with_timeout(SHUTDOWN_MS, save)
  end
end, { name = "output" })

local failure_output = {}

--- Deletes the output of a purged app. Returns true if the file no longer has it.
function failure_output.discard(name)
  loaded:wait()
  for i = #failures, 1, -1 do
    if failures[i].app == name then
      table.remove(failures, i)
      purges = purges + 1
      unsaved:set()
    end
  end
  return saved_purges == purges
end

return failure_output
