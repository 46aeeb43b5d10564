-- moonkeeper tasks: what is given to the script tasks. A task is a key, and so is what each node offers
-- (scripts/README.md): these verbs read and write them. They run in the process of the command line.
local cli = require "cli"
local mk = require "moonkeeper"
local kinds = require "tasks.kinds"
local tables = require "tasks.tables"

local ID_DIGITS, ATTEMPTS = 16, 20
local STATES = { "queued", "assigned", "running", "done", "failed", "canceled" }
local PREFIX = { "prefix", "KEY", "of the script's keys (tasks)" }

local function prefix_of(flags) return flags.prefix or "tasks" end

-- As people are shown it, and may type it: "2a" for tasks/task/000000000000002a.
local function short_id(key) return (key:match("[^/]*$"):gsub("^0+(.)", "%1")) end

local function key_of(id, flags)
  if not id:match "^[0-9a-f]+$" or #id > ID_DIGITS then
    cli.misuse(('"%s" is no id of a task; moonkeeper tasks list shows them'):format(id))
  end
  return prefix_of(flags) .. "/task/" .. ("0"):rep(ID_DIGITS - #id) .. id
end

local function fetch(id, flags)
  local task = cli.query("kv", "get", { key = key_of(id, flags) })
  if not task.version then
    cli.fail("not_found", "there is no task " .. id, "moonkeeper tasks list")
  end
  return task
end

-- ---- submit --------------------------------------------------------------------------------------

-- Does some node have this in its list? Else that is reported.
local function check_offer(offers, field, what, name)
  local known = {}
  for _, item in ipairs(offers) do
    for _, offered in ipairs(type(item.value) == "table" and item.value[field] or {}) do
      known[offered] = true
    end
  end
  if known[name] then return end
  local names = tables.sorted_keys(known)
  local nearest = cli.nearest(name, names)
  cli.fail("not_found", ('%s "%s"; %s'):format(what, name,
    nearest and ('did you mean "%s"?'):format(nearest)
    or names[1] and "there are " .. table.concat(names, ", ") or "there are none"))
end

local function check_offers(task, flags)
  local offers = cli.list(prefix_of(flags) .. "/node/")
  if not offers[1] then
    cli.fail("not_found", "no node runs the script tasks",
      'an application { script = "bundled:tasks" } in the configuration of the nodes; '
      .. "moonkeeper dev -c conf/tasks.lua shows it")
  end
  if task.kind then check_offer(offers, "kinds", "there is no kind", task.kind) end
  if task.label then check_offer(offers, "labels", "no node has the label", task.label) end
end

local function submit(args, flags, is_command)
  if not is_command and #args > 1 then
    cli.misuse(("one KIND, or a program after --: tasks submit -- %s ..."):format(args[1]))
  end
  local task = {
    state = "queued", attempt = 0, label = flags.label, exclusive = flags.exclusive, movable = flags.movable,
    kind = not is_command and args[1] or nil, argv = is_command and args or nil,
  }
  if flags.retries then
    task.retries = flags.retries:match "^%d+$" and #flags.retries < 10 and math.tointeger(flags.retries)
      or cli.misuse(('--retries is "%s"; it must be a whole number'):format(flags.retries))
  end
  local limit = flags["run-timeout"]
  if limit then
    task.timeout_ms = cli.duration(limit)
      or cli.misuse(('--run-timeout is "%s"; it must be a time: 500ms, 30s, 5m'):format(limit))
  end
  if flags.args then
    local value, why = cli.json(flags.args)
    if why then cli.misuse("--args: " .. why) end
    task.args = value
  end
  check_offers(task, flags)
  local created = cli.propose("kv", "create", { prefix = prefix_of(flags) .. "/task/", value = task })
  if cli.output == "json" then cli.print(created) else print(short_id(created.key)) end
end

-- ---- list ----------------------------------------------------------------------------------------

-- What went wrong; of a program that says nothing else, how it ended.
local function describe_error(task)
  if type(task.error) == "string" then return task.error end
  if task.state == "done" then return "" end
  if type(task.signal) == "string" then return "ended by signal " .. task.signal end
  return math.type(task.code) == "integer" and task.code ~= 0 and "exit code " .. task.code or ""
end

local function describe_work(task)
  local words = { type(task.kind) == "string" and task.kind or nil }
  for _, word in ipairs(type(task.argv) == "table" and task.argv or {}) do
    words[#words + 1] = tostring(word)
  end
  return table.concat(words, " "):sub(1, 60)
end

local function text(value) return type(value) == "string" and value or "" end

local function list_tasks(_, flags)
  if flags.state and not tables.has(STATES, flags.state) then
    local nearest = cli.nearest(flags.state, STATES)
    cli.misuse(('--state is "%s"; it must be queued, assigned, running, done, failed or canceled%s'):format(
      flags.state, nearest and "; did you mean " .. nearest .. "?" or ""))
  end
  local tasks, rows = mk.array {}, {}
  for _, item in ipairs(cli.list(prefix_of(flags) .. "/task/")) do
    local task = type(item.value) == "table" and item.value or {}
    if not flags.state or task.state == flags.state then
      task.id = short_id(item.key)
      tasks[#tasks + 1] = task
      local style = task.state == "failed" and "bad" or task.state == "running" and "good" or nil
      rows[#rows + 1] = { task.id, { text(task.state), style }, text(task.node),
        math.tointeger(task.attempt) or 0, describe_work(task), { describe_error(task), "dim" } }
    end
  end
  if cli.output == "json" then
    cli.print(tasks)
  elseif cli.output == "simple" then
    for _, task in ipairs(tasks) do print(task.id) end
  else
    cli.table("ID|STATE|NODE|>ATTEMPT|WHAT|ERROR", rows)
  end
end

-- ---- show, cancel, retry -------------------------------------------------------------------------

local function show(args, flags) cli.print(fetch(args[1], flags).value) end

-- A task goes from state to state while it is looked at: again, then. Returns the state it was in.
local function change(id, flags, refused, new_value)
  for _ = 1, ATTEMPTS do
    local task = fetch(id, flags)
    local state = task.value.state
    if refused[state] then cli.fail("conflict", ("the task %s is %s already"):format(id, state)) end
    local args = { key = key_of(id, flags), value = new_value(task.value), if_version = task.version }
    if cli.try("kv", "set", args) then return state end
  end
  cli.fail("conflict", "the task " .. id .. " changes all the time")
end

local function say(words)
  if cli.output == "table" then print(words) end
end

local function cancel(args, flags)
  local state = change(args[1], flags, { done = true, failed = true }, function(task)
    task.cancel = true
    return task
  end)
  say((state == "assigned" or state == "running") and "it is being stopped" or "canceled")
end

-- The record as it was submitted: what attempts have left is gone, but for their number.
local function as_submitted(task)
  local anew = { state = "queued" }
  local function keep(name)
    if task[name] ~= mk.null then anew[name] = task[name] end
  end
  for name in pairs(kinds.rule.fields) do keep(name) end
  keep "kind"
  keep "args"
  keep "attempt"
  return anew
end

local function retry(args, flags)
  change(args[1], flags, { queued = true, assigned = true, running = true }, as_submitted)
  say "queued"
end

return {
  synopsis = "tasks submit|list|show|cancel|retry ...",
  about = "Tasks of the bundled script tasks, which the leader gives to the nodes.",
  {
    name = "submit", full = "tasks submit", arguments = "KIND", min = 1, max = 4096, run = submit,
    summary = "have a task run, of a kind or of any program",
    synopsis = "tasks submit KIND | tasks submit -- COMMAND [ARG...]",
    about = "Have a task run on one of the nodes: one of a KIND that the settings have, or any program. "
      .. "Prints its id.",
    flags = {
      { "label", "LABEL", "only on nodes that have it" },
      { "exclusive", false, "never twice at once, whatever happens" },
      { "movable", false, "may be stopped and started elsewhere to spread the load" },
      { "retries", "N", "try again so often when it fails, or its node dies" },
      { "run-timeout", "TIME", "stop it when it takes longer" },
      { "args", "JSON", "for a handler; TASK_ARGS of a program" },
      PREFIX,
    },
  },
  {
    name = "list", full = "tasks list", arguments = "", run = list_tasks,
    summary = "those that wait, run, or are over",
    synopsis = "tasks list",
    about = "The tasks that wait, run, or are over, oldest first. With -o json: a list of all that is "
      .. "known of each.",
    flags = { { "state", "STATE", "only those" }, PREFIX },
  },
  {
    name = "show", full = "tasks show", arguments = "ID", min = 1, run = show,
    summary = "all that is known of one",
    synopsis = "tasks show ID",
    about = "All that there is to know about a task: its state, attempts, output, result.",
    flags = { PREFIX },
  },
  {
    name = "cancel", full = "tasks cancel", arguments = "ID", min = 1, run = cancel,
    summary = "stop it, or keep it from running",
    synopsis = "tasks cancel ID",
    about = "Stop a task, or keep it from running. Exits with 6 when it is over already.",
    flags = { PREFIX },
  },
  {
    name = "retry", full = "tasks retry", arguments = "ID", min = 1, run = retry,
    summary = "try one again that is over",
    synopsis = "tasks retry ID",
    about = "Have a task tried again that is over, with all its retries. Exits with 6 when it is not "
      .. "over yet.",
    flags = { PREFIX },
  },
}
