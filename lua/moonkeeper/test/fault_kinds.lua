-- Declares the faults of c:inject and c:explore. faults.lua causes them. The planner also loads
-- this module, in a plain Lua state, so it must not require any other.
--
-- A fault affects either a node, and has a `layer`, or one call, and has a `call`.
--
-- A layer is the aspect of a node that the fault occupies, such as its process or its network.
-- actions.lua describes the points of an action.

---@class test.FaultKind
---@field verb string What happened, for reports.
---@field leader_verb string? Replaces `verb` if the node was the leader.
---@field layer string? Two faults of one layer never affect a node at the same time.
---@field call string? The name of a call_fault_kind (src/sim/script_actions.h).
---@field can_hit (fun(action: test.Action?, mock: test.Mock?): any)? For a fault of a dependency, returns
---  whether it is possible. `mock` is nil for a call to moonkeeper itself. `action` can be nil only
---  for a kind with a `layer`.
---@field options table<string, true>? The optional fields of t.Fault that this kind accepts.
---@field weights table<string, number> How often the planner aims the fault at each point of an action. The
---  weight `idle` is for aiming it at a mock regardless of any call.
---@field hits_all boolean? Whether the fault affects all nodes at once, so that it has no target.
---@field times_out boolean? Whether the call fails only when its timeout has passed.
---@field is_outage boolean? Whether the minimizer may try a crash instead, which is easier to understand.
---@field is_unsafe boolean? Whether it violates the documented assumptions, and must be requested by name.

-- A fault with these options ends after for_ms, or earlier at the action that heal_at selects.
local PERIOD = { for_ms = true, heal_at = true }
-- For a fault of a call, for_ms is the delay that it adds.
local DELAY = { for_ms = true }
-- The lowest weights.
local RARE = { before = 1, effect = 1, after = 1 }

local function has_timeout(action)
  return action.timeout_ms > 0
end

local function is_kind(kind)
  return function(action)
    return action.kind == kind
  end
end

-- Returns true for an HTTP request, and for data that a script sends to a mock on a socket.
local function is_request(action)
  if action.kind == "http" then
    return true
  end
  return action.call == "send" and action.mock
end

-- Returns true if a mock can be slow or hang. Files cannot, and a program that runs until it is
-- stopped looks the same whether it hangs or not.
local function can_stall(_, mock)
  return mock and mock.kind ~= "file" and not mock.is_endless
end

return {
  -- ---- nodes ----
  crash = {
    verb = "crashed",
    layer = "process",
    options = PERIOD,
    weights = { before = 3, effect = 3, after = 6 },
  },
  power_loss = {
    verb = "lost power",
    layer = "process",
    options = PERIOD,
    is_outage = true,
    weights = { before = 1, effect = 1, after = 2 },
  },
  restart = {
    verb = "was shut down",
    layer = "process",
    options = PERIOD,
    is_outage = true,
    weights = RARE,
  },
  pause = {
    verb = "was paused",
    layer = "process",
    options = PERIOD,
    is_outage = true,
    weights = { before = 8, effect = 3, after = 3 },
  },
  host_pause = {
    verb = "was suspended with its clocks",
    layer = "process",
    options = PERIOD,
    is_outage = true,
    is_unsafe = true,
    weights = { before = 6, effect = 3, after = 3 },
  },
  partition = {
    verb = "was cut off from the other nodes",
    layer = "network",
    options = PERIOD,
    is_outage = true,
    weights = { before = 3, effect = 2, after = 2 },
  },
  clock_step = {
    verb = "had its wall clock stepped",
    layer = "clock",
    options = { for_ms = true, heal_at = true, by_ms = true },
    weights = { before = 1, effect = 1, after = 3 },
  },

  -- ---- operators ----
  transfer = {
    verb = "was given the leadership",
    leader_verb = "gave up the leadership",
    layer = "leadership",
    weights = { before = 1, effect = 2, after = 2 },
  },
  redeploy = {
    verb = "had its apps redeployed",
    layer = "apps",
    weights = { before = 1, effect = 2, after = 2 },
  },
  reconfigure = {
    verb = "had a setting of its apps changed",
    layer = "apps",
    options = { settings = true },
    weights = RARE,
  },
  drain = { verb = "was drained", layer = "drain", options = PERIOD, weights = RARE },
  move = { verb = "had its singletons moved", layer = "singletons", weights = RARE },

  -- ---- broken hosts and dependencies ----
  host_error = {
    verb = "got only errors from",
    layer = "mock",
    options = { for_ms = true, mock = true, status = true },
    weights = { before = 4, idle = 12 },
    can_hit = function(_, mock)
      return mock ~= nil
    end,
  },
  host_hang = {
    verb = "got no answer from",
    layer = "mock",
    options = { for_ms = true, mock = true },
    weights = { before = 3, idle = 5 },
    can_hit = can_stall,
  },
  dependency_down = {
    verb = "got only errors from",
    layer = "mock",
    hits_all = true,
    options = { for_ms = true, mock = true, status = true },
    weights = { before = 4, idle = 8 },
    can_hit = function(_, mock)
      return mock and mock.kind ~= "file"
    end,
  },

  -- ---- calls ----
  lose_request = {
    verb = "lost the request",
    call = "lose_request",
    times_out = true,
    weights = { before = 4 },
    can_hit = has_timeout,
  },
  lose_reply = {
    verb = "lost the reply to",
    call = "lose_reply",
    times_out = true,
    weights = { before = 6 },
    can_hit = has_timeout,
  },
  late_request = {
    verb = "timed out before the arrival of",
    call = "late",
    options = DELAY,
    times_out = true,
    weights = { before = 7 },
    can_hit = is_request,
  },
  slow_reply = {
    verb = "got a slow reply to",
    call = "slow",
    options = DELAY,
    weights = { before = 7 },
    can_hit = can_stall,
  },
  reset = {
    verb = "had its connection reset after",
    call = "reset",
    weights = { before = 4 },
    can_hit = function(action)
      return action.is_stream
    end,
  },
  partial_reply = {
    verb = "received only a part of the reply to",
    call = "partial",
    weights = { before = 3 },
    can_hit = function(action)
      return action.is_stream and action.call == "send"
    end,
  },
  refuse = {
    verb = "was refused a connection for",
    call = "refuse",
    weights = { before = 3 },
    can_hit = function(action)
      if action.kind == "http" then
        return true
      end
      return action.is_stream and action.call ~= "send"
    end,
  },
  http_error = {
    verb = "got an error status for",
    call = "error",
    options = { status = true },
    weights = { before = 6 },
    can_hit = is_kind "http",
  },
  start_error = {
    verb = "could not start",
    call = "refuse",
    weights = { before = 3 },
    can_hit = is_kind "program",
  },
  exit_error = {
    verb = "got an error status from",
    call = "error",
    options = { status = true },
    weights = { before = 4 },
    can_hit = is_kind "program",
  },
  partial_output = {
    verb = "got half of the output and an error status from",
    call = "partial",
    options = { for_ms = true, status = true },
    weights = { before = 4 },
    can_hit = is_kind "program",
  },
  file_error = {
    verb = "got an error from",
    call = "error",
    weights = { before = 12 },
    can_hit = is_kind "file",
  },
}
