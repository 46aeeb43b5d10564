-- The workers that this node defines and the processes that it runs. The node's status shows them as the
-- app's field `workers`, because a replicated record cannot tell whether its process still exists:
--
--   { prefix, list = { { name, placement, pid, token, is_stopping }, ... } }
--
-- A removed worker is listed without `placement` until its process has exited.
local mk = require "moonkeeper"

local PUBLISH_MS = 50 -- minimum interval between updates of the status

local roster = {}

local placements = {} -- description of the placement by worker name
local attempts = {} -- attempt in progress by worker name: { task, token, process, stopped_ms, is_queued }
local changed = mk.task.event()

function roster.add(name, placement)
  placements[name] = placement
  changed:set()
end

function roster.remove(name) roster.add(name, nil) end

-- Registers the current task as an attempt. A task finishes only after its processes have exited.
function roster.begin_attempt(name, token)
  local attempt = { task = mk.task.current(), token = token }
  attempts[name] = attempt
  mk.task.spawn_daemon(function()
    attempt.task:wait()
    if attempts[name] == attempt then attempts[name] = nil end
    changed:set()
  end)
  return attempt
end

function roster.set_process(attempt, process)
  attempt.process = process
  changed:set()
end

function roster.set_stopping(attempt)
  attempt.stopped_ms = mk.time.now_ms()
  changed:set()
end

function roster.has_attempt(name) return attempts[name] ~= nil end

-- Waits until the worker's last attempt on this node has finished.
function roster.wait_stopped(name)
  if attempts[name] then attempts[name].task:wait() end
end

-- Returns the fencing token of each attempt in progress, by worker name.
function roster.tokens()
  local tokens = {}
  for name, attempt in pairs(attempts) do
    if not attempt.task:done() then tokens[name] = attempt.token end
  end
  return tokens
end

local function list_workers()
  local list = mk.array {}
  for name, placement in pairs(placements) do list[#list + 1] = { name = name, placement = placement } end
  for name in pairs(attempts) do
    if not placements[name] then list[#list + 1] = { name = name } end
  end
  for _, entry in ipairs(list) do
    local attempt = attempts[entry.name]
    if attempt and attempt.process then
      entry.pid, entry.token = attempt.process.pid, attempt.token
      entry.is_stopping = attempt.stopped_ms ~= nil
    end
  end
  table.sort(list, function(a, b) return a.name < b.name end)
  return list
end

local function list_drain_reasons()
  local reasons = {}
  for _, entry in ipairs(list_workers()) do
    if entry.is_stopping then reasons[#reasons + 1] = ("worker %s is stopping"):format(entry.name) end
  end
  return reasons
end

function roster.start(prefix)
  mk.command("workers", list_workers, { help = "List the node's workers and their processes",
    permission = "observe", read_only = true, columns = { "name", "placement", "pid", "is_stopping" } })
  mk.job.on_drain(list_drain_reasons)
  mk.task.spawn_daemon(function()
    while changed:wait() do
      changed:clear()
      mk.health.publish("workers", { prefix = prefix, list = list_workers() })
      mk.task.sleep(PUBLISH_MS)
    end
  end)
end

return roster
