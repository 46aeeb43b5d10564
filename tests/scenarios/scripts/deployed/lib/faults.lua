local mk = require "moonkeeper"

local faults = {}

function faults.load()
  error "cannot start"
end

function faults.leader()
  mk.while_leader("work", function()
    mk.task.sleep(300)
    error "leader work failed"
  end)
end

function faults.singleton()
  mk.singleton("work", function()
    error "singleton work failed"
  end)
end

function faults.subscription()
  mk.kv.subscribe("faults", "faults/", function()
    error "handler failed"
  end)
  mk.while_leader("writer", function()
    mk.kv.set("faults/key", 1)
  end)
end

-- The cleanup outlasts the trial.
function faults.slow_cleanup()
  mk.while_leader("work", function()
    mk.task.defer(function()
      mk.task.sleep(4000)
    end)
    error "failed before the cleanup"
  end)
end

function faults.spin()
  mk.task.spawn(function()
    while true do
    end
  end)
end

-- Spawns a task that fails, and registers an on_reload callback that rejects every reload.
function faults.on_reload()
  mk.on_reload(error)
  mk.task.spawn(error, "task failed")
end

function faults.handover()
  mk.on_reload(function()
    error "cannot save the state"
  end)
end

function faults.saves()
  mk.on_reload(function()
    return "an old format"
  end)
end

function faults.rejects_saved()
  assert(mk.saved == nil, "cannot read the saved state")
end

function faults.rejects_changes()
  mk.config.on_change(function()
    error "cannot apply the change"
  end)
end

function faults.needs_file()
  assert(mk.fs.read "ready")
end

return faults
