-- moonkeeper apps tasks: lists the tasks and timers of apps.
local cli = require "moonkeeper.cli"
local format_duration = require "moonkeeper.util.format_duration"
local inspect = require "moonkeeper.cli.apps.inspect"
local mk = require "moonkeeper"

local function format_cell(ms)
  return type(ms) == "number" and format_duration(ms) or "-"
end

-- Fetches an app's tasks from one member and appends them to `tasks`. Returns an error or nil.
local function add_app(tasks, id, name)
  local after = 0
  repeat
    local page, err = inspect.request(id, "app_tasks", name, after)
    if err then
      return err
    end
    for _, task in ipairs(cli.decode(page.tasks)) do
      task.node = id
      after = task.id
      tasks[#tasks + 1] = task
    end
  until not page.more
end

-- Like add_app(), for all apps of a member. An app that has stopped in the meantime is skipped.
local function add_all_apps(tasks, id)
  local status, err = inspect.request(id, "status")
  if err then
    return err
  end
  for _, app in ipairs(status.apps) do
    err = add_app(tasks, id, app.app)
    if err and err.code ~= "not_found" then
      return err
    end
  end
end

local function full_id(task)
  return task.node .. "/" .. task.id
end

local function to_row(task)
  local is_spawned = task.kind == "task" or task.kind == "timer" or task.kind == "helper"
  local wait = task.wait
  if task.target and task.target ~= "" then
    wait = wait .. ": " .. task.target
  end
  return {
    task.node,
    task.app,
    task.id,
    math.type(task.parent) and task.parent or "-",
    is_spawned and task.kind or task.label,
    task.origin ~= "" and task.origin or "-",
    format_cell(task.age_ms),
    task.canceled and wait .. " (canceled)" or wait,
    format_cell(task.wait_ms),
    format_cell(task.due_ms),
  }
end

-- Prints each distinct traceback once. Tasks that run only library code have no location, and are
-- omitted.
local function print_tracebacks(tasks)
  local order = {}
  local names = {}
  for _, task in ipairs(tasks) do
    if task.location ~= "" then
      if not names[task.traceback] then
        order[#order + 1] = task.traceback
        names[task.traceback] = {}
      end
      table.insert(names[task.traceback], full_id(task))
    end
  end
  for _, traceback in ipairs(order) do
    cli.printf("\nTraceback of %s:", table.concat(names[traceback], ", "))
    io.write((traceback:gsub("[^\n]+", "    %0")))
  end
end

local function without_internal(tasks)
  local visible = mk.array {}
  for _, task in ipairs(tasks) do
    if not task.internal then
      visible[#visible + 1] = task
    end
  end
  return visible
end

return function(args, flags)
  local name = args[1]
  local tasks = mk.array {}
  local exit_code = 0
  local is_known = false -- whether any member has listed the app's tasks
  for _, id in ipairs(inspect.members(flags)) do
    local err
    if name then
      err = add_app(tasks, id, name)
    else
      err = add_all_apps(tasks, id)
    end
    if not err then
      is_known = true
    elseif err.code ~= "not_found" then
      exit_code = inspect.report(id, err)
    end
  end
  if name and not is_known and exit_code == 0 then
    inspect.fail_unknown_app(name, flags)
  end
  if not flags.all then
    tasks = without_internal(tasks)
  end
  if cli.output == "simple" then
    for _, task in ipairs(tasks) do
      cli.printf("%s", full_id(task))
    end
  else
    cli.print_list(tasks, "NODE|APP|>ID|>PARENT|TASK|ORIGIN|>AGE|WAIT|>WAITING|>DUE", to_row)
  end
  if cli.output == "table" then
    print_tracebacks(tasks)
  end
  cli.exit(exit_code)
end
