-- An app with its own queue, whose functions misbehave in various ways.
local mk = require "moonkeeper"

local queue = mk.queue "images"
queue:configure { slots = 8 }
queue:define("double", function(args, run)
  return { value = 2 * args.value, attempt = run.attempt }
end)
queue:define {
  raises = {
    exclusive = true,
    leader = "prefer",
    run = function()
      error("no luck", 0)
    end,
  },
  child_raises = {
    exclusive = true,
    leader = "prefer",
    run = function()
      mk.task.spawn(error, "the child had no luck", 0)
      mk.task.sleep(60000)
    end,
  },
  deferred_raises = function()
    mk.task.defer(function()
      error("no luck at the end", 0)
    end)
  end,
  deferred_hangs = function()
    mk.task.defer(function()
      mk.task.sleep(60000)
    end)
  end,
  leaves_program = function()
    assert(mk.exec.spawn({ "stubborn" }, { stop_ms = 60000 }))
  end,
  deferred_is_skipped = function()
    mk.task.defer(function() end)
    assert(mk.exec.spawn({ "stubborn" }, { stop_ms = 60000 }))
  end,
  deferred_raises_and_leaves_program = function()
    assert(mk.exec.spawn({ "stubborn" }, { stop_ms = 60000 }))
    mk.task.defer(function()
      error("no luck at the end", 0)
    end)
  end,
  deferred_sends = {
    exclusive = true,
    run = function()
      mk.task.defer(function()
        mk.exec.run({ "send" }, { check = true })
      end)
    end,
  },
  sleeps = {
    exclusive = true,
    leader = "prefer",
    run = function(ms)
      mk.task.sleep(ms)
    end,
  },
}

-- The first node of a rollout submits before the leader has the app.
mk.task.spawn(function()
  assert(queue:submit("double", { value = 1 }, { idempotency_key = "first" }))
end)
