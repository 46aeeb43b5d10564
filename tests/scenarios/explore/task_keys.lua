-- Under any faults, the tasks with one concurrency key run alone and in order.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"
local controlled = require "lib.controlled_tasks"
local tasks = require "lib.tasks"

local KEYS = 3
local TASKS = 15
local STEPS = { "error", "postpone", "postpone", "fail" }

-- The name of a task is KEY/NUMBER.
local function get_key(program)
  return program.arguments:match "^%d+"
end

local function submit_all(c)
  for number = 1, TASKS do
    local key = tostring(math.random(KEYS))
    local name = key .. "/" .. number
    local steps = mk.array {}
    for i = 1, math.random(0, 2) do
      steps[i] = STEPS[math.random(#STEPS)]
    end
    local task = {
      kind = "persistent",
      key = name,
      concurrency_key = key,
      retries = math.random(0, 1) * 1000,
      args = { name = name, steps = steps, ms = math.random(0, 1000), hold = math.random(3) == 1 },
    }
    repeat
      c:run_for(math.random(500))
    until tasks.command(c, "submit", task)
  end
end

t.it("tasks with one concurrency key run alone and in order, and all end", function()
  local c <close> = controlled.start(3, { 50, 2000 })
  c:allow_errors "task failed"
  local client = mk.task.spawn(submit_all, c)
  c:explore { for_ms = 12000, runs = 160 }
  client:join()
  c:run_until(function()
    c:run_for(500)
    return tasks.count(c, "done") + tasks.count(c, "failed") == TASKS
  end, 180000, "all have ended")

  c:check_no_overlap { program = "work", key = get_key }
  local latest = {}
  for _, program in ipairs(c:programs "work") do
    local key = get_key(program)
    local number = tonumber(program.arguments:match "%d+$")
    t.ge(number, latest[key] or 0, "the next task with the key " .. key)
    latest[key] = number
  end
end, { modes = { "sim" }, timeout_ms = 600000 })
