-- The `moonkeeper workers` subcommands. They run in the client process. They give orders through control
-- records (worker.orders), and read the workers' records and the status of each node (worker.roster).
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local mk = require "moonkeeper"
local script = require "moonkeeper.cli.script" "worker"
local stored = require "moonkeeper.job.stored"
local survey = require "moonkeeper.cli.survey"

local POLL_MS = 100
local PREFIX = script.PREFIX_FLAG
local ALL = { "all", false, "apply the command to every worker", "a" }
local STYLES = { running = "good", stopping = "warn", queued = "warn", stopped = "warn" }

-- ---- listing -------------------------------------------------------------------------------------

-- Returns { placement, process } by name for the workers that any node defines or runs. `process` is
-- { node, pid, is_stopping }.
local function merge_rosters(statuses, prefix)
  local workers = {}
  for _, status in ipairs(statuses) do
    for _, app in ipairs(status.apps) do
      for _, entry in ipairs(app.workers and app.workers.prefix == prefix and app.workers.list or {}) do
        local worker = workers[entry.name] or {}
        workers[entry.name], worker.placement = worker, worker.placement or entry.placement
        if entry.pid then
          worker.process = { node = status.id, pid = entry.pid, is_stopping = entry.is_stopping }
        end
      end
    end
  end
  return workers
end

-- Returns true if the record shows a process on a node that is unreachable.
local function is_unconfirmed(record, statuses)
  if record.state ~= "running" then return false end
  for _, status in ipairs(statuses) do
    if status.id == record.node then return false end
  end
  return true
end

local function find_state(worker, record, order, statuses)
  if worker.process then return worker.process.is_stopping and "stopping" or "running" end
  if is_unconfirmed(record, statuses) then return "unconfirmed" end
  if order.state then return "stopped" end
  if record.state == "given_up" then return "suspended" end
  if record.state == "waiting" then return "restarting" end
  if record.state == "running" and record.is_queued then return "queued" end
  return "not running"
end

local function describe(name, worker, record, order, statuses)
  local process, state = worker.process or {}, find_state(worker, record, order, statuses)
  local has_node = state ~= "not running" and state ~= "stopped" and type(record.node) == "string"
  return {
    name = name, state = state, node = process.node or has_node and record.node or nil, pid = process.pid,
    placement = worker.placement, removed = not worker.placement and state ~= "unconfirmed",
    stopped_by = order.state and order.user, argv = record.argv, exits_total = record.exits_total or 0,
    reason = record.reason,
  }
end

-- Returns the workers that are defined, that may be running or that an operator has stopped, sorted by name.
-- The second result has the records by name.
local function collect(flags)
  local statuses, prefix, records = survey.collect().statuses, script.prefix(flags), {}
  for _, item in ipairs(script.list(flags, "workers")) do records[item.name] = item.value end
  local workers, orders, list = merge_rosters(statuses, prefix), {}, mk.array {}
  for full_name, order in pairs(control.list "worker") do
    local order_prefix, name = full_name:match "^(.*)/(.*)$"
    if order_prefix == prefix and order.state then
      orders[name], workers[name] = order, workers[name] or {}
    end
  end
  for name, record in pairs(records) do
    if is_unconfirmed(record, statuses) then workers[name] = workers[name] or {} end
  end
  for name, worker in pairs(workers) do
    list[#list + 1] = describe(name, worker, records[name] or {}, orders[name] or {}, statuses)
  end
  table.sort(list, function(a, b) return a.name < b.name end)
  return list, records
end

local function to_row(worker)
  local state = worker.state
  if worker.stopped_by then state = ("%s (by %s)"):format(state, worker.stopped_by) end
  return {
    worker.name, { state, STYLES[worker.state] or "bad" }, worker.node or "-", worker.pid or "-",
    tostring(worker.exits_total), worker.placement or { worker.removed and "removed" or "-", "dim" },
    stored.words(worker.argv or { "-" }), tostring(worker.reason or "-"),
  }
end

local function select_worker(operation, workers, name)
  local worker, nearest = cli.find_named(workers, name)
  if worker then return mk.array { worker } end
  cli.fail("not_found", ("cannot %s %s: there is no such worker%s")
    :format(operation, name, nearest and ("; did you mean %s?"):format(nearest) or ""),
    "moonkeeper workers list")
end

local function list(args, flags)
  local workers = collect(flags)
  if args[1] then workers = select_worker("list", workers, args[1]) end
  cli.print_list(workers, "WORKER|STATE|NODE|>PID|>EXITS|PLACEMENT|COMMAND|LAST FAILURE", to_row)
end

-- ---- orders --------------------------------------------------------------------------------------

local function needs_order(verb, worker)
  if verb == "start" then return worker.stopped_by ~= nil or worker.state ~= "running" end
  return not worker.removed
end

-- Returns the version of the order.
local function give_order(verb, flags, name)
  local record = { action = ("%s the worker %s"):format(verb == "stop" and "stopped" or verb .. "ed", name) }
  if verb == "stop" then
    record.state, record.subject = "stopped", "worker " .. name
    record.undo = script.format_command(flags, "workers start " .. name)
  end
  return control.set("worker", script.key(flags, name), record)
end

-- Returns true once the owner has carried out the order, or a later one. The owner stops the old process
-- before it records the order's version. The status of its node must have caught up with the record too, or
-- the next `workers list` could contradict this command.
local function is_carried_out(worker, record, version)
  if math.type(record.order) ~= "integer" or record.order < version then return false end
  return worker.pid == record.pid and (record.state ~= "running" or record.pid ~= nil)
end

-- Waits for the orders in `versions`, by worker name, and returns all workers. A worker in `ownerless`
-- is awaited only while it has a process, which a new owner may have started just before the order.
local function wait_for_owners(verb, flags, versions, ownerless)
  local pending
  return control.wait(cli.timeout_ms(), POLL_MS, function()
    local is_stopping, workers, records = false, collect(flags)
    pending = {}
    for _, worker in ipairs(workers) do
      local version = (worker.pid or not ownerless[worker.name]) and versions[worker.name]
      if version and not is_carried_out(worker, records[worker.name] or {}, version) then
        pending[#pending + 1], is_stopping = worker.name, is_stopping or worker.state == "stopping"
      end
    end
    if #pending == 0 then return workers end
    return nil, is_stopping
  end) or cli.fail("timeout", ("the order to %s %s is in effect, but no node has carried it out yet")
    :format(verb, table.concat(pending, ", ")), "moonkeeper status")
end

-- Watches the workers that an order has started. Returns all workers, and by name the reason why a process
-- has not stayed up.
local function confirm_starts(flags, started, versions)
  local pids, failures = {}, {}
  for _, worker in ipairs(started) do pids[worker.name] = versions[worker.name] and worker.pid end
  if not next(pids) then return started, failures end
  cli.sleep(control.STABLE_MS)
  local workers = collect(flags)
  for _, worker in ipairs(workers) do
    if pids[worker.name] and worker.pid ~= pids[worker.name] then
      failures[worker.name] = worker.reason or "its process did not stay up"
    end
  end
  return workers, failures
end

local function print_outcomes(verb, workers, failures, name, changed)
  local outcomes, exit_code = mk.array {}, nil
  for _, worker in ipairs(workers) do
    if worker.name == (name or worker.name) then outcomes[#outcomes + 1] = worker end
  end
  for _, worker in ipairs(outcomes) do
    local failure = failures[worker.name]
    if failure or worker.state == "restarting" then
      exit_code = cli.print_error("rejected",
        ("cannot %s %s: %s"):format(verb, worker.name, failure or worker.reason))
    elseif verb == "stop" and worker.state == "running" and not worker.removed then
      exit_code = cli.print_error("conflict", ("cannot stop %s: it was started again"):format(worker.name))
    elseif cli.output ~= "json" then
      cli.printf("%s is %s%s", worker.name, worker.state, worker.node and " on " .. worker.node or "")
    end
  end
  if cli.output == "json" then cli.print { workers = outcomes, changed = changed } end
  if exit_code then cli.exit(exit_code) end
end

local function order(verb, args, flags)
  if (args[1] == nil) == (flags.all == nil) then
    cli.usage_error(("workers %s needs either the name of a worker or --all"):format(verb))
  end
  local workers, versions, ownerless, changed = collect(flags), {}, {}, false
  if args[1] then workers = select_worker(verb, workers, args[1]) end
  for _, worker in ipairs(workers) do
    if verb == "restart" and worker.stopped_by then
      -- Restarting all workers must not undo another operator's decision.
      if args[1] then
        cli.fail("rejected", ("cannot restart %s: %s has stopped it"):format(worker.name, worker.stopped_by),
          "moonkeeper workers start " .. worker.name)
      end
    elseif needs_order(verb, worker) then
      local version = give_order(verb, flags, worker.name)
      changed = changed or verb ~= "stop" or not worker.stopped_by
      -- A worker without an owner cannot confirm a stop, but its next owner will obey the order.
      ownerless[worker.name] = verb == "stop" and worker.state == "not running"
      if not worker.removed then versions[worker.name] = version end
    end
  end
  local outcomes, failures = wait_for_owners(verb, flags, versions, ownerless), {}
  if verb ~= "stop" then outcomes, failures = confirm_starts(flags, outcomes, versions) end
  print_outcomes(verb, outcomes, failures, args[1], changed)
end

local function order_command(verb, summary, about)
  return {
    name = verb, arguments = "NAME|--all", max = 1, summary = summary, about = about, flags = { ALL, PREFIX },
    run = function(args, flags) order(verb, args, flags) end,
  }
end

return {
  synopsis = "workers list|stop|start|restart ...",
  about = "Manage the programs that the bundled worker script supervises. To move a sticky worker, run "
    .. "moonkeeper singletons move worker/NAME. Other workers follow the leader; see moonkeeper transfer.",
  {
    name = "list", arguments = "[NAME]", max = 1, run = list, flags = { PREFIX },
    summary = "list workers with their state, node and command",
    about = "List the workers, including removed ones whose process is still running.",
  },
  order_command("stop", "stop a worker until it is started again",
    "Stop a worker gracefully and wait for it. It stays stopped through failovers and deployments."),
  order_command("start", "start a stopped, suspended or failing worker",
    "Start a worker that is not running, without waiting for its backoff or suspension to end."),
  order_command("restart", "restart a worker on the same node",
    "Stop a worker gracefully, start it again and wait until its new process has run for 2 s."),
}
