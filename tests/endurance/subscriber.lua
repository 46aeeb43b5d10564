-- Posts the changes received by a durable subscription to the endurance test. Each change is sent
-- as a line of the form "KEY VALUE INDEX".
local mk = require "moonkeeper"

local BATCH_INTERVAL_MS = 200

local config = mk.config.declare {
  url = { type = "string", required = true },
  generation = { type = "integer", required = true }, -- distinguishes the deployed versions
  defect = { type = "string", default = "none" },
}

mk.kv.subscribe("endurance", "counters/", function(changes)
  local lines = {}
  for i, change in ipairs(changes) do
    lines[i] = ("%s %s %d"):format(change.key, change.value:match "^%d+", change.index)
  end
  local response =
    assert(mk.http.post(config.url, { body = table.concat(lines, "\n"), timeout_ms = 5000 }))
  assert(response.status == 200, "the test rejected the batch")
  mk.task.sleep(BATCH_INTERVAL_MS)
end, { retry_max_ms = 1000 })

-- These defects appear only when the app runs on a node, so `apps deploy` cannot reject them before
-- the rollout.
local defects = {}

function defects.task_error()
  mk.task.spawn(function()
    mk.task.sleep(500)
    error "injected defect"
  end)
end

function defects.leader_error()
  mk.while_leader("defect", function()
    error "injected defect"
  end)
end

function defects.endless_loop()
  mk.task.spawn(function()
    mk.task.sleep(500)
    while true do
      mk.time.now_ms()
    end
  end)
end

if defects[config.defect] then
  defects[config.defect]()
end
