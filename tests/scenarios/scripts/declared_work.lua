-- Runs a program as exclusive work for each element of the setting `work`.
-- A change of the setting `edition` restarts the app, and any other is applied in place.
local mk = require "moonkeeper"

local function start(work)
  local function run()
    if work.fails_after_ms then
      mk.task.sleep(work.fails_after_ms)
      error "broken work"
    end
    if work.cleanup then
      mk.exec.defer { work.cleanup }
    end
    mk.exec.run({ work.program, work.name }, { stop_ms = 9000 })
  end
  if work.kind == "leader" then
    return { hook = mk.while_leader(work.name, run, { grace_ms = 10000 }) }
  end
  local opts = { nodes = work.nodes, prefer = work.prefer, ttl_ms = 40000, grace_ms = 10000 }
  return { singleton = mk.singleton(work.name, run, opts) }
end

local function stop(instance)
  if instance.hook then
    instance.hook:remove()
  else
    instance.singleton:stop()
  end
end

mk.config.reconcile("work", { start = start, stop = stop })
