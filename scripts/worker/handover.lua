-- Makes `moonkeeper drain` wait until the workers that have left this node are working elsewhere. That
-- another node owns a worker is not enough, because its program may fail there.
--
-- The next owner notes the handover in the field `drained` of the worker's record, so a restart of the app or
-- the node does not lose it. For each draining node that the worker has left, the field has the value of
-- `exits_total` at that time.
local mk = require "moonkeeper"
local orders = require "worker.orders"
local roster = require "worker.roster"
local stored = require "worker.stored"

local STABLE_MS = 2000 -- time for which the next process must run
local EXITS_MAX = 5 -- consecutive exits, on any nodes, after which a worker counts as broken

local handover = {}

local me = mk.info().id
local workers = {} -- settings by worker name
local successors = {} -- { node, pid, since_ms } of the next process by worker name

-- Returns false if the worker does not work on its recorded node either, so that a drain makes nothing worse.
local function depends_on_node(record)
  if record.state == "given_up" or stored.count(record.exits) > EXITS_MAX then return false end
  return not stored.table(record.failed_on)[record.node]
end

-- ---- the next owner ------------------------------------------------------------------------------

-- Removes the nodes whose drain has ended. This node's view may not contain a drain that has just begun, so
-- the reads are linearizable.
function handover.prune(drained)
  for _, node in ipairs(mk.sorted_keys(drained)) do
    local control, version = mk.kv.get(mk.job.control_key("node", node .. "/drain"))
    local is_draining = type(control) == "table" and control.state
    if not is_draining and type(version) ~= "table" then drained[node] = nil end
  end
end

-- Returns the field `drained` with which this node takes over a record.
function handover.inherit(record)
  local drained = stored.table(record.drained)
  if type(record.node) == "string" and record.node ~= me and depends_on_node(record) then
    drained[record.node] = stored.count(record.exits_total)
  end
  handover.prune(drained)
  return drained
end

-- ---- the draining node ---------------------------------------------------------------------------

-- Returns why the worker does not count as moved, or nil.
local function find_obstacle(name, record)
  if record.node == me then
    if roster.has_attempt(name) or not depends_on_node(record) then return nil end
    return "is not running on another node yet"
  end
  local exits_before = stored.table(record.drained)[me]
  if not exits_before then return nil end
  -- The reason may describe an exit on this node.
  local failure = record.exits_total > exits_before and record.reason
  if record.state == "given_up" then failure = "it is suspended" end
  if failure then
    return ("has failed on %s: %s; to drain anyway, run %s")
      :format(record.node, failure, orders.format_command("stop", name))
  end
  if not record.pid then return "is not running on another node yet" end
  local successor = successors[name] or {}
  if successor.node ~= record.node or successor.pid ~= record.pid then
    successor = { node = record.node, pid = record.pid, since_ms = mk.time.now_ms() }
    successors[name] = successor
  end
  if mk.time.now_ms() - successor.since_ms < STABLE_MS then
    return ("must keep running on %s for %d s"):format(record.node, STABLE_MS // 1000)
  end
end

local function list_reasons(prefix)
  local reasons = {}
  for _, item in ipairs(assert(mk.kv.list(prefix, { read = "local" }))) do
    local name = item.key:sub(#prefix + 1)
    local is_wanted = workers[name] and mk.job.allows(workers[name]) and not orders.is_stopped(name)
    local obstacle = is_wanted and type(item.value) == "table" and find_obstacle(name, item.value)
    if obstacle then reasons[#reasons + 1] = ("worker %s %s"):format(name, obstacle) end
  end
  return reasons
end

function handover.add(worker) workers[worker.name] = worker end

function handover.remove(name) workers[name], successors[name] = nil, nil end

function handover.start(prefix)
  mk.job.on_drain(function() return list_reasons(prefix .. "/workers/") end)
end

return handover
