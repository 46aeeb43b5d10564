-- Runs "work" with a long grace period, as leader-only work, as a singleton or under a lease of a
-- plain task.
local mk = require "moonkeeper"

local function work(job)
  mk.exec.run({ "work" }, { stop_ms = job.grace_ms - 1000 })
end

local starters = {}

function starters.leader(job)
  local hook = mk.while_leader("work", function()
    mk.task.spawn(work, job)
  end, { grace_ms = job.grace_ms })
  return function()
    hook:remove()
  end
end

function starters.singleton(job)
  local singleton = mk.singleton("work", function()
    mk.exec.defer { "undo" }
    work(job)
  end, { grace_ms = job.grace_ms })
  return function()
    singleton:stop()
  end
end

function starters.lease(job)
  if mk.info().id ~= "n1" then
    return
  end
  mk.task.spawn(function()
    assert(mk.lease.grant(10000, { grace_ms = job.grace_ms })):run(work, job)
  end)
end

mk.config.reconcile("jobs", {
  start = function(job)
    return starters[job.name](job)
  end,
  stop = function(stop)
    stop()
  end,
})
