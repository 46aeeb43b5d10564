-- The setting `timers` has the names of durable timers, by the name of their singleton. New
-- settings restart only the singletons whose entry has changed.
local mk = require "moonkeeper"

local running = {} -- { timer, singleton } by the name of the singleton

local function send()
  mk.exec.run({ "send" }, { check = true })
end

local function apply(settings)
  local timers = settings.timers
  for name, work in pairs(running) do
    if timers[name] ~= work.timer then
      work.singleton:stop()
      running[name] = nil
    end
  end
  for name, timer in pairs(timers) do
    local function run()
      mk.task.sleep(1000) -- An error during a rollout would reject even a version without trial.
      mk.timer.every(150000, send, { durable = timer })
    end
    running[name] = running[name] or { timer = timer, singleton = mk.singleton(name, run) }
  end
end

apply { timers = mk.config.get "timers" }
mk.config.on_change(apply)
