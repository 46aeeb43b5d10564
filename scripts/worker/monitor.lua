-- Reports health problems and metrics for workers. Every node compares the replicated records with the
-- workers that are actually running on the recorded nodes.
local mk = require "moonkeeper"
local orders = require "worker.orders"
local probe = require "worker.probe"
local stored = require "worker.stored"

local INTERVAL_MS = 1000
local ABSENT_MS = 5000 -- longer than an election takes

local monitor = {}

local watched = {} -- { worker, running, exits } by worker name; the last two are metrics

local given_up = mk.metrics.gauge("worker_given_up", nil,
  { help = "Number of workers suspended after repeated node failures." })

-- Returns true if the singleton under which a sticky worker last ran has not been released yet.
local function is_ticket_held(record)
  if type(record.ticket) ~= "string" then return false end
  local ticket = mk.raft.query("kv", "get", { key = record.ticket }, { read = "local" })
  return ticket and ticket.version and ticket.created == record.token
end

local function has_eligible_node(worker)
  for _, member in ipairs(mk.cluster.members()) do
    if mk.job.is_eligible(worker, member.id) then return true end
  end
  return false
end

local function suggest_remedy(worker, record)
  if (mk.health.status() or {}).has_leader == false then
    return "Restore the quorum, or this node's connection to it. No worker can start without a leader"
  elseif is_ticket_held(record) then
    return ("Wait until the lease of %s expires; the worker then starts automatically"):format(record.node)
  elseif not has_eligible_node(worker) then
    local user = worker.user
    if user then return ("No node is eligible. Allow the account %s, or undrain a node"):format(user) end
    return "No node is eligible. Compare its nodes and labels with moonkeeper labels list, or undrain a node"
  end
  return "Check that every node runs this application and that election_ms suits the network"
end

-- A worker on an unreachable node may still be running, because it stops only when its lease ends.
local function describe_absence(worker, record, state)
  local name = worker.name
  local cause = state == "unknown"
    and ("worker %s may not be running; its last node, %s, does not respond"):format(name, record.node)
    or ("worker %s is not running"):format(name)
  return { after_ms = ABSENT_MS, cause = cause, remedy = suggest_remedy(worker, record) }
end

local function find_problem(worker, key, record, state)
  local name = worker.name
  if orders.is_stopped(name) then
    return nil
  elseif record.state == "given_up" then
    return { cause = ("worker %s is suspended after repeated node failures"):format(name),
      remedy = "To resume it, run " .. orders.format_command("start", name) }
  elseif record.reason then
    local is_down = state ~= "running" and mk.time.wall_ms() - stored.count(record.at_ms) >= ABSENT_MS
    return { severity = (is_down or stored.count(record.exits) > 1) and "error" or "warning",
      cause = ("worker %s failed: %s"):format(name, record.reason),
      remedy = mk.job.suggest_undrain(worker, ("See its output with moonkeeper kv get %s. If a deployment "
        .. "caused the failure, run moonkeeper apps rollback %s"):format(key, mk.info().app)) }
  elseif state == "queued" then
    return { after_ms = ABSENT_MS,
      cause = ("worker %s is waiting for a process slot on %s"):format(name, record.node),
      remedy = "Run fewer programs on that node. Sticky workers are spread over the nodes" }
  elseif state ~= "running" then
    return describe_absence(worker, record, state)
  end
end

-- Returns the records and the states, both indexed by worker name. A state is "running" or "queued" if the
-- recorded node confirms it, "unknown" if that node does not respond, and nil otherwise. The read is local,
-- so that the check also works without a quorum.
local function survey(prefix)
  local items = mk.kv.list(prefix, { read = "local" })
  if not items then return nil end
  local records, states, replies = {}, {}, {}
  for _, item in ipairs(items) do
    local name, record = item.key:sub(#prefix + 1), stored.table(item.value)
    records[name] = record
    if watched[name] and (record.pid or record.is_queued) and record.token and record.node then
      local node = record.node
      replies[node] = replies[node] or probe.ask(node) or probe.read_status(node) or {}
      local tokens = replies[node].tokens
      if not tokens then
        states[name] = "unknown"
      elseif tokens[name] == record.token then
        states[name] = record.pid and "running" or "queued"
      end
    end
  end
  return records, states
end

-- Returns true if this node's records are stale even though the cluster has a leader. In that case, any
-- actual problem is reported by the other nodes.
local function is_lagging()
  local status = mk.health.status() or {}
  return status.has_leader and status.is_stale
end

local function check(prefix)
  local records, states = survey(prefix)
  if not records then return nil end
  local problems, suspended = {}, 0
  for _, name in ipairs(mk.sorted_keys(watched)) do
    local metrics, record = watched[name], records[name] or {}
    if metrics then -- find_problem() can yield, and the configuration can change meanwhile.
      metrics.running:set(states[name] == "running" and 1 or 0)
      metrics.exits:set(stored.count(record.exits_total))
      problems[name] = find_problem(metrics.worker, prefix .. name, record, states[name])
      if record.state == "given_up" then suspended = suspended + 1 end
    end
  end
  given_up:set(suspended)
  return next(problems) and is_lagging() and {} or problems
end

function monitor.add(worker)
  local labels = { name = worker.name }
  watched[worker.name] = {
    worker = worker,
    running = mk.metrics.gauge("worker_running", labels, { help = "Whether any node runs the worker." }),
    exits = mk.metrics.counter("worker_exits_total", labels,
      { help = "Number of times that the worker exited or could not be started, on any node." }),
  }
end

function monitor.remove(name)
  watched[name].running:remove()
  watched[name].exits:remove()
  watched[name] = nil
end

function monitor.start(prefix)
  mk.health.monitor(function() return check(prefix .. "/workers/") end, { interval_ms = INTERVAL_MS })
end

return monitor
