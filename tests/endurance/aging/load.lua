-- The app of the aging test that is never restarted. Its commands perform numbered operations.
local mk = require "moonkeeper"

local CONCURRENCY, TASKS_PER_FAILURE = 50, 500
local PADDING = ("x"):rep(1500)

local queues = { mk.queue "mail", mk.queue "images", mk.queue "billing" }
for _, queue in ipairs(queues) do
  queue:configure { slots = 16 }
  queue:define("work", {
    retries = 0,
    run = function(args)
      if args.number % TASKS_PER_FAILURE == 0 then
        return nil, "bad task " .. args.number
      end
      return args.number
    end,
  })
end

mk.on("commit", function() end, { name = "deployments", machine = "mk.apps" })

local operations = {}

-- `keep` retains a task like a key, whose eviction within the hour would be a warning.
function operations.tasks(number)
  local queue = queues[number % #queues + 1]
  local id =
    assert(queue:submit("work", { number = number, padding = PADDING }, { keep = number % 4 > 0 }))
  assert(queue:wait(id))
end

function operations.leases(number)
  local lease <close> = assert(mk.lease.grant(60000))
  assert(mk.kv.set("leased/" .. number, true, { lease = lease }))
end

function operations.locks(number)
  assert(mk.lock.with("lock-" .. number, { ttl_ms = 60000 }, function(lock)
    return mk.kv.set("fenced/last", number, { fence = lock })
  end))
end

function operations.writes(number)
  assert(mk.kv.set("written/" .. number % 100, PADDING, { idempotency_key = "write-" .. number }))
end

for name, operation in pairs(operations) do
  mk.command(name, function(args)
    local first, last, workers = tonumber(args[1]), tonumber(args[2]), {}
    for i = 1, CONCURRENCY do
      workers[i] = mk.task.spawn(function()
        for number = first + i - 1, last, CONCURRENCY do
          operation(number)
        end
        return true
      end)
    end
    for _, worker in ipairs(workers) do
      assert(worker:join())
    end
  end, { help = "Perform a range of operations", arguments = "FIRST LAST" })
end
