-- Lets nodes ask each other which workers they are running, and how their earlier processes ended. The
-- replicated record is not a reliable source for this information, because a node that has lost its lease or
-- its quorum can no longer update it.
local mk = require "moonkeeper"
local roster = require "worker.roster"

local TIMEOUT_MS = 1000
local STOPPED_FILE, STOPPED_MAX = "worker-stopped", 8

local probe = {}

local topic
local stopped -- IDs of this node's last processes that shut down gracefully, newest first

local function list_stopped()
  if stopped then return stopped end
  local list = {}
  for id in (mk.fs.read(STOPPED_FILE) or ""):gmatch "%S+" do list[#list + 1] = id end
  stopped = list
  return list
end

local function record_shutdown()
  local ids = { mk.job.process_id(), table.unpack(list_stopped(), 1, math.min(#list_stopped(), STOPPED_MAX)) }
  local _, err = mk.fs.write(STOPPED_FILE, table.concat(ids, "\n"))
  if err then mk.log.warn("worker: cannot record the shutdown", { err = tostring(err) }) end
end

function probe.listen(prefix)
  topic = prefix .. ".probe"
  mk.cluster.handle(topic, function(request)
    local reply = { process = mk.job.process_id(), tokens = roster.tokens() }
    -- Only this request reads a file, so that a hung disk does not affect the others.
    if request and request.wants_stopped then reply.stopped = list_stopped() end
    return reply
  end)
  mk.on("shutdown", record_shutdown, { name = "worker" })
end

-- Returns { process, tokens }, or nil if the node does not answer. `tokens` has the fencing token of
-- each attempt in progress, by worker name.
function probe.ask(node) return (mk.cluster.call(tostring(node), topic, nil, TIMEOUT_MS)) end

-- Like ask(), but reads the node's status, which is slower and slightly out of date. An app answers no calls
-- while it is being restarted, which lasts as long as its workers take to stop.
function probe.read_status(node)
  for _, app in ipairs((mk.cluster.status(tostring(node)) or {}).apps or {}) do
    if app.app == mk.info().app and app.workers then
      local tokens = {}
      for _, entry in ipairs(app.workers.list) do tokens[entry.name] = entry.token end
      return { tokens = tokens }
    end
  end
end

-- Returns "running", "stopped" or "crashed" for a process of a node, or nil if the node does not answer.
function probe.ask_fate(node, process)
  local reply = mk.cluster.call(tostring(node), topic, { wants_stopped = true }, TIMEOUT_MS)
  if not reply then return nil end
  if reply.process == process then return "running" end
  for _, id in ipairs(reply.stopped) do
    if id == process then return "stopped" end
  end
  return "crashed"
end

return probe
