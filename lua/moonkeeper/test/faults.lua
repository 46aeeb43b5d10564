-- The faults that c:inject and c:explore aim at actions.
--
-- Each kind has these fields:
--   verb       What happened to the node, for reports. leader_verb replaces it if the node was the leader.
--   layer      Two faults of one layer never affect a node at the same time.
--   loses      The loss (src/sim/script_actions.h) if the fault affects the action instead of a node. `verb`
--              then precedes the description of the action.
--   can_hit    function(action) returns whether such a fault is possible.
--   has_length Whether the fault lasts for_ms.
--   is_unsafe  Whether the fault violates the documented assumptions, so that it must be requested by name.
--   inject     function(c, node, fault, hold) causes the fault, waits in hold(), and heals it.
--
-- The test may stop and start nodes at the same time, so a node can already be in the state that a fault
-- needs. The functions therefore ignore the errors "not_found" and "exists".
local apps = require "moonkeeper.test.apps"
local core = require "moonkeeper.core"
local expect = require "moonkeeper.test.expect"

local faults = {}

local STOPPED_CLOCK_PPM = -999999

local function start(c, node)
  local started, err = c:restart(node.id)
  if not started and err.code ~= "exists" then
    expect.raise(("%s did not start after a fault: %s"):format(node, err.message))
  end
end

local function step_wall_clock(c, node, by_ms)
  core.notify("cluster_step_wall", c.number, node.id, by_ms)
end

local function crash(c, node, opts, hold)
  c:crash(node.id, opts)
  hold()
  start(c, node)
end

local function pause(c, node, _, hold)
  c:pause(node.id)
  hold()
  if node:alive() then c:resume(node.id) end
end

local function can_be_lost(action) return action.timeout_ms > 0 end

faults.KINDS = {
  crash = { verb = "crashed", layer = "process", has_length = true,
    inject = function(c, node, _, hold) crash(c, node, {}, hold) end },

  power_loss = { verb = "lost power", layer = "process", has_length = true,
    inject = function(c, node, _, hold) crash(c, node, { host = true }, hold) end },

  restart = { verb = "was shut down", layer = "process", has_length = true,
    inject = function(c, node, _, hold)
      core.request("cluster_stop", c.number, node.id)
      hold()
      start(c, node)
    end },

  pause = { verb = "was paused", layer = "process", has_length = true, inject = pause },

  -- The clocks of a suspended virtual machine stop, so its supervisors miss their deadlines.
  host_pause = { verb = "was suspended with its clocks", layer = "process", has_length = true,
    is_unsafe = true,
    inject = function(c, node, fault, hold)
      local start_ms = core.now_ms()
      c:skew(node.id, 0, STOPPED_CLOCK_PPM)
      pause(c, node, fault, hold)
      c:skew(node.id, 0, 0)
      step_wall_clock(c, node, math.floor(core.now_ms() - start_ms))
    end },

  partition = { verb = "was cut off from the other nodes", layer = "network", has_length = true,
    inject = function(c, node, _, hold)
      local was_isolated = c:is_isolated(node.id)
      c:isolate(node.id)
      hold()
      if not was_isolated then c:connect(node.id) end
    end },

  clock_step = { verb = "had its wall clock stepped", layer = "clock", has_length = true,
    inject = function(c, node, fault, hold)
      step_wall_clock(c, node, fault.by_ms)
      hold()
      step_wall_clock(c, node, -fault.by_ms)
    end },

  -- A leader passes its leadership on, and any other node receives it. As in production, this can fail.
  transfer = { verb = "was given the leadership", leader_verb = "gave up the leadership",
    layer = "leadership",
    inject = function(c, node) c:transfer(c:leader() ~= node and node.id or nil) end },

  redeploy = { verb = "had its apps redeployed", layer = "apps",
    inject = function(c, node) apps.redeploy(c, node) end },

  lose_request = { verb = "lost the request", loses = "lose_request", can_hit = can_be_lost },
  lose_reply = { verb = "lost the reply to", loses = "lose_reply", can_hit = can_be_lost },

  reset = { verb = "had its connection reset after", loses = "reset",
    can_hit = function(action) return action.is_stream end },

  partial_reply = { verb = "received only a part of the reply to", loses = "partial",
    can_hit = function(action) return action.is_stream and action.call == "send" end },
}

--- The names of all kinds, and of those that c:explore uses by default. Both lists are sorted.
faults.NAMES, faults.DEFAULT_NAMES = {}, {}
for name in pairs(faults.KINDS) do table.insert(faults.NAMES, name) end
table.sort(faults.NAMES)
for _, name in ipairs(faults.NAMES) do
  if not faults.KINDS[name].is_unsafe then table.insert(faults.DEFAULT_NAMES, name) end
end

return faults
