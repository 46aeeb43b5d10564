-- The `moonkeeper tasks` subcommands. They run in the client process and communicate with the
-- bundled script through its keys (see scripts/tasks.md).
local cli = require "moonkeeper.cli"
local control = require "moonkeeper.cli.control"
local mk = require "moonkeeper"
local kinds = require "tasks.kinds"
local record = require "tasks.record"
local script = require "moonkeeper.cli.script" "tasks"
local stored = require "moonkeeper.job.stored"
local tables = require "tasks.tables"

local ID_DIGITS, ATTEMPTS = 16, 20
local APPLY_MS, POLL_MS = 10000, 50
local RETRIES_MAX = 999999999
local STATES = { "queued", "assigned", "running", "done", "failed", "canceled" }
local STYLES = { failed = "bad", running = "good" }
local PREFIX = script.PREFIX_FLAG

local function key_of(id, flags)
  if not id:match "^[0-9a-f]+$" or #id > ID_DIGITS then
    cli.usage_error(('invalid task ID "%s"; see moonkeeper tasks list'):format(id))
  end
  return script.key(flags, "task/" .. ("0"):rep(ID_DIGITS - #id) .. id)
end

local function fetch(id, flags)
  local task = cli.query("kv", "get", { key = key_of(id, flags) })
  if not task.version then
    cli.fail("not_found", "no such task: " .. id, "moonkeeper tasks list")
  end
  return task
end

-- ---- submit --------------------------------------------------------------------------------------

-- Fails with a suggestion unless the name is in the set.
local function check_known(known, message, name)
  if known[name] then return end
  local names = tables.sorted_keys(known)
  local nearest = cli.nearest(name, names)
  cli.fail("not_found", ('%s "%s"; %s'):format(message, name,
    nearest and ('did you mean "%s"?'):format(nearest)
    or names[1] and "available: " .. table.concat(names, ", ") or "none are configured"))
end

-- Fails unless some node can run the task, and chooses the field for its label.
local function resolve_placement(task, flags)
  local offers = script.list(flags, "node")
  if not offers[1] then
    cli.fail("not_found", "no node is running the tasks script",
      'add { script = "bundled:tasks" } to apps, or run moonkeeper dev -c conf/tasks.lua')
  end
  local offered_kinds, labels = {}, {}
  for _, offer in ipairs(offers) do
    tables.set_of(stored.table(offer.value.kinds), offered_kinds)
    tables.set_of(stored.table(offer.value.labels), labels)
  end
  if task.kind then check_known(offered_kinds, "unknown kind", task.kind) end
  for _, node in ipairs(task.nodes or {}) do control.require_member("restrict the task to", node) end
  if task.label and not labels[task.label] then
    for _, value in pairs(control.list "node") do tables.set_of(stored.table(value.labels), labels) end
    check_known(labels, "no node has the label", task.label)
    task.label, task.labels = nil, { task.label } -- The task must wait if an operator removes the label.
  end
end

local function submit(args, flags, is_command)
  if not is_command and #args > 1 then
    cli.usage_error(("expected one KIND, or a command after --: tasks submit -- %s ..."):format(args[1]))
  end
  local task = {
    state = "queued", attempt = 0, label = flags.label, exclusive = flags.exclusive, movable = flags.movable,
    kind = not is_command and args[1] or nil, argv = is_command and args or nil,
  }
  if flags.nodes then
    task.nodes = {}
    for node in flags.nodes:gmatch "[^,]+" do task.nodes[#task.nodes + 1] = node end
    if not task.nodes[1] then cli.invalid_flag(flags, "nodes", "a comma-separated list of node IDs") end
  end
  if flags.retries then
    task.retries = cli.integer(flags.retries, RETRIES_MAX)
      or cli.invalid_flag(flags, "retries", "an integer between 0 and " .. RETRIES_MAX)
  end
  local limit = flags["run-timeout"]
  if limit then
    task.timeout_ms = cli.duration(limit)
      or cli.usage_error(('--run-timeout must be a duration such as 30s or 5m, got "%s"'):format(limit))
  end
  if flags.args then
    local value, err = cli.json(flags.args)
    if err then cli.usage_error("--args: " .. err) end
    task.args = value
  end
  resolve_placement(task, flags)
  local created = cli.propose("kv", "create", { prefix = script.key(flags, "task/"), value = task })
  if cli.output == "json" then return cli.print(created) end
  print(record.short_id(created.key:match "[^/]*$"))
end

-- ---- list ----------------------------------------------------------------------------------------

-- Returns the task's error message, falling back to its exit status.
local function describe_error(task)
  if type(task.error) == "string" then return task.error end
  if task.state == "done" then return "" end
  if type(task.signal) == "string" then return "terminated by signal " .. task.signal end
  return math.type(task.code) == "integer" and task.code ~= 0 and "exit code " .. task.code or ""
end

local function text(value) return type(value) == "string" and value or "" end

local function to_row(task)
  local work = (text(task.kind) .. " " .. stored.words(task.argv)):match "^ ?(.-) ?$"
  return { task.id, { text(task.state), STYLES[task.state] }, text(task.node), stored.count(task.attempt),
    work:sub(1, 60), { describe_error(task), "dim" } }
end

local function list_tasks(_, flags)
  if flags.state and not tables.set_of(STATES)[flags.state] then
    local nearest = cli.nearest(flags.state, STATES)
    cli.usage_error(('invalid --state "%s": use queued, assigned, running, done, failed or canceled%s')
      :format(flags.state, nearest and "; did you mean " .. nearest .. "?" or ""))
  end
  local tasks = mk.array {}
  for _, item in ipairs(script.list(flags, "task")) do
    item.value.id = record.short_id(item.name)
    if not flags.state or item.value.state == flags.state then tasks[#tasks + 1] = item.value end
  end
  cli.print_list(tasks, "ID|STATE|NODE|>ATTEMPT|COMMAND|ERROR", to_row)
end

-- ---- show, cancel, retry -------------------------------------------------------------------------

local function show(args, flags) cli.print(fetch(args[1], flags).value) end

-- Updates a task with compare-and-swap, retrying on conflicts. Returns its previous state. If the user may
-- not write the record, calls on_denied(id, flags) or exits.
local function update_task(id, flags, invalid_states, new_value, on_denied)
  for _ = 1, ATTEMPTS do
    local task = fetch(id, flags)
    local state = task.value.state
    if invalid_states[state] then
      cli.fail("conflict", ("task %s %s already %s"):format(id, state == "failed" and "has" or "is", state))
    end
    local args = { key = key_of(id, flags), value = new_value(task.value), if_version = task.version }
    local _, err = cli.request_machine("propose", "kv", "set", args)
    if err and err.code == "denied" and on_denied then
      on_denied(id, flags)
      return state
    elseif not err or err.code ~= "conflict" then
      cli.check(true, err)
      return state
    end
  end
  cli.fail("conflict", "cannot update task " .. id .. ": too many concurrent changes")
end

local function report(words)
  if cli.output == "table" then print(words) end
end

-- Asks the leader to mark the task; see tasks.cancellations.
local function request_cancellation(id, flags)
  local name = script.key(flags, key_of(id, flags):match "[^/]*$")
  control.set("task-cancel", name, { action = "canceled the task " .. id })
  local function is_done() return not control.get("task-cancel", name) or nil end
  if not control.wait(APPLY_MS, POLL_MS, is_done) then
    cli.fail("timeout", "the command is recorded, but no leader has confirmed it yet", "moonkeeper status")
  end
end

local function cancel(args, flags)
  local state = update_task(args[1], flags, { done = true, failed = true }, function(task)
    task.cancel = true
    return task
  end, request_cancellation)
  report((state == "assigned" or state == "running") and "stopping" or "canceled")
end

-- Returns the task as originally submitted, keeping only the attempt counter from earlier runs.
local function as_submitted(task)
  local fresh = { state = "queued" }
  local function keep(name)
    if task[name] ~= mk.null then fresh[name] = task[name] end
  end
  for _, name in ipairs(kinds.OPTIONS) do keep(name) end
  keep "kind"
  keep "args"
  keep "attempt"
  return fresh
end

local function retry(args, flags)
  update_task(args[1], flags, { queued = true, assigned = true, running = true }, as_submitted)
  report "queued"
end

return {
  synopsis = "tasks submit|list|show|cancel|retry ...",
  about = "Manage the task queue of the bundled tasks script.",
  {
    name = "submit", arguments = "KIND", min = 1, max = 4096, run = submit,
    summary = "submit a task",
    synopsis = "tasks submit KIND | tasks submit -- COMMAND [ARG...]",
    about = "Submit a task of a configured KIND, or an arbitrary command, and print its ID.",
    flags = {
      { "label", "LABEL", "run only on nodes with this label" },
      { "nodes", "ID,...", "run only on these nodes" },
      { "exclusive", false, "hold a lock so that attempts never overlap" },
      { "movable", false, "allow restarting the task on another node to balance load" },
      { "retries", "N", "number of retries after a task or node failure" },
      { "run-timeout", "TIME", "time limit per attempt" },
      { "args", "JSON", "arguments for the handler, or TASK_ARGS for a program" },
      PREFIX,
    },
  },
  {
    name = "list", run = list_tasks,
    summary = "list tasks",
    about = "List queued, running and finished tasks, oldest first. Use -o json for the full records.",
    flags = { { "state", "STATE", "list only tasks in this state" }, PREFIX, cli.READ_FLAG },
  },
  {
    name = "show", arguments = "ID", min = 1, run = show,
    summary = "show the details of a task",
    about = "Show the state, attempts, output and result of a task.",
    flags = { PREFIX },
  },
  {
    name = "cancel", arguments = "ID", min = 1, run = cancel,
    summary = "cancel a queued or running task",
    about = "Cancel a queued or running task. Exits with status 6 if the task has already finished.",
    flags = { PREFIX },
  },
  {
    name = "retry", arguments = "ID", min = 1, run = retry,
    summary = "requeue a finished task",
    about = "Requeue a finished task and reset its retries. Exits with status 6 if it has not finished.",
    flags = { PREFIX },
  },
}
