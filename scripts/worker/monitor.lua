-- Health problems and metrics of the workers. Every node compares the replicated records with the workers
-- that are actually running on the recorded nodes.
local mk = require "moonkeeper"
local probe = require "worker.probe"

local INTERVAL_MS = 1000
local ABSENT_MS = 5000 -- longer than an election

local monitor = {}

local watched = {} -- metrics by worker name

local given_up = mk.metrics.gauge("worker_given_up", nil,
  { help = "Number of workers suspended after repeated node failures." })

local function count(value) return math.type(value) == "integer" and math.max(0, value) or 0 end

local function find_problem(name, key, record, is_running)
  if record.state == "given_up" then
    return { cause = ("worker %s is suspended after repeated node failures"):format(name),
      remedy = "To resume it, run moonkeeper kv del " .. key }
  elseif record.reason then
    return { severity = count(record.exits) > 1 and "error" or "warning",
      cause = ("worker %s failed: %s"):format(name, record.reason),
      remedy = "See its output with moonkeeper kv get " .. key }
  elseif not is_running then
    return { after_ms = ABSENT_MS, cause = ("worker %s is not running"):format(name),
      remedy = "Check that every node runs this application and that election_ms suits the network" }
  end
end

-- Returns the records by name, and the set of workers that are confirmed to be running. The read is
-- local, so that the check also works without a quorum.
local function survey(prefix)
  local items = mk.kv.list(prefix, { read = "local" })
  if not items then return nil end
  local records, running, replies = {}, {}, {}
  for _, item in ipairs(items) do
    local name, record = item.key:sub(#prefix + 1), type(item.value) == "table" and item.value or {}
    records[name] = record
    if watched[name] and record.pid and record.token and record.node then
      replies[record.node] = replies[record.node] or probe.ask(record.node) or { tokens = {} }
      running[name] = replies[record.node].tokens[name] == record.token
    end
  end
  return records, running
end

-- Returns true if this node's records are stale even though the cluster has a leader. In that case, any
-- actual problem is reported by the other nodes.
local function is_lagging()
  local status = mk.health.status() or {}
  return status.has_leader and status.is_stale
end

local function check(prefix)
  local records, running = survey(prefix)
  if not records then return nil end
  local problems, suspended = {}, 0
  for name, metrics in pairs(watched) do
    local record = records[name] or {}
    metrics.running:set(running[name] and 1 or 0)
    metrics.exits:set(count(record.exits_total))
    problems[name] = find_problem(name, prefix .. name, record, running[name])
    if record.state == "given_up" then suspended = suspended + 1 end
  end
  given_up:set(suspended)
  return next(problems) and is_lagging() and {} or problems
end

function monitor.add(name)
  local labels = { name = name }
  watched[name] = {
    running = mk.metrics.gauge("worker_running", labels, { help = "Whether any node runs the worker." }),
    exits = mk.metrics.counter("worker_exits_total", labels,
      { help = "Number of times that the worker exited or could not be started, on any node." }),
  }
end

function monitor.remove(name)
  for _, metric in pairs(watched[name]) do metric:remove() end
  watched[name] = nil
end

function monitor.start(prefix)
  mk.health.monitor(function() return check(prefix .. "/workers/") end, { interval_ms = INTERVAL_MS })
end

return monitor
