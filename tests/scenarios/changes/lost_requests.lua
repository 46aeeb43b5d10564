-- Loses single reads, writes and messages of scripts, including those of the app manager and the
-- libraries.
-- A partition fails all requests of a node, so it rarely shows what a module does after one of them
-- fails.
local actions = require "moonkeeper.test.actions"
local faults = require "moonkeeper.test.faults"
local pick = require("versions").pick

local IS_REQUEST = { read = true, write = true, message = true }

local lost_requests = {}

-- Calls fn, and meanwhile loses each request or its reply with the given probability. Returns when
-- all of those requests have timed out.
function lost_requests.during(c, probability, fn)
  local last_timeout_ms = 0
  local function lose_at_random(action)
    local can_be_lost = action.point == "before"
      and IS_REQUEST[action.kind]
      and action.timeout_ms > 0
    if not can_be_lost or math.random() >= probability then
      return
    end
    local fault = pick { "lose_request", "lose_reply" }
    print(("%d ms: %s on n%d: %s"):format(c:now_ms(), fault, action.node, actions.describe(action)))
    last_timeout_ms = math.max(last_timeout_ms, c:now_ms() + action.timeout_ms)
    faults.hit_call(c, { fault = fault }, action)
  end
  do
    local _ <close> = actions.listen(c, lose_at_random)
    fn()
  end
  c:run_for(math.max(0, last_timeout_ms - c:now_ms()))
end

return lost_requests
