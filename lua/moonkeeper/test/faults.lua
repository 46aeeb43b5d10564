-- Causes and heals the faults that fault_kinds.lua declares. inject.lua decides when and where they
-- occur.
--
-- A fault either spoils a single call (hit_call), or affects nodes until it is healed, that is,
-- undone (hit_node). `c` is always the test cluster.
local actions = require "moonkeeper.test.actions"
local apps = require "moonkeeper.test.apps"
local core = require "moonkeeper.core"
local expect = require "moonkeeper.test.expect"
local KINDS = require "moonkeeper.test.fault_kinds"
local maintenance = require "moonkeeper.test.maintenance"
local names = require "moonkeeper.util.names"

local STOPPED_CLOCK_PPM = -999999 -- a drift in parts per million that all but stops a clock
local START_DRAIN <const> = true
local END_DRAIN <const> = false
local HTTP_ERROR_MIN = 400
local EXIT_CODE_MAX = 255
-- the default delay of a slow reply, relative to the timeout of the call
local SLOW_REPLY_PERCENT = 95
local DEFAULT_STATUS = { http = 503, program = 1 }
-- A failure takes this long, so that a loop that retries without a pause remains cheap to simulate.
local FAILURE_MS = 100

local faults = { DEFAULT_FOR_MS = 1000 }

--- NAMES lists all kinds, and DEFAULT_NAMES the kinds that c:explore uses by default. Both are
--- sorted.
faults.NAMES = names.sorted_keys(KINDS)
faults.DEFAULT_NAMES = {}
for _, name in ipairs(faults.NAMES) do
  if not KINDS[name].is_unsafe then
    table.insert(faults.DEFAULT_NAMES, name)
  end
end

--- Returns true unless the option `faults` of the mock, which may be nil, excludes the fault.
function faults.is_allowed(name, mock)
  if not mock or not mock.faults then
    return true
  end
  return names.is_one_of(name, mock.faults)
end

--- Returns the nodes that a fault affects if it is aimed at `node`.
function faults.list_victims(c, node, fault)
  return KINDS[fault.fault].hits_all and c.members or { node }
end

-- ---- calls --------------------------------------------------------------------------------------

-- `status` is positive (see inject.lua), so any valid exit code is an error.
local function is_error_status(action, status)
  if action.kind == "http" then
    return status >= HTTP_ERROR_MIN
  elseif action.kind == "program" then
    return status <= EXIT_CODE_MAX
  end
  return true
end

-- Makes the simulator spoil a call that is about to be sent. `effect` says how, such as "refuse" or
-- "slow".
local function alter_call(c, action, effect, delay_ms, status)
  if status and not is_error_status(action, status) then
    expect.raise(
      ("inject: %d is not an error status of %s"):format(status, actions.describe(action))
    )
  end
  actions.set_fault(c, action, effect, delay_ms, status or DEFAULT_STATUS[action.kind] or 0)
end

--- Applies a fault to an action at the point "before". Returns the time in ms for which it lasts.
function faults.hit_call(c, fault, action)
  local kind = KINDS[fault.fault]
  local delay_ms = FAILURE_MS
  if kind.call == "slow" and action.timeout_ms > 0 then
    delay_ms = fault.for_ms or action.timeout_ms * SLOW_REPLY_PERCENT // 100
  elseif kind.options and kind.options.for_ms then
    delay_ms = fault.for_ms or faults.DEFAULT_FOR_MS
  end
  -- The fault lasts until the script has given up on the call, and then for the delay.
  if kind.times_out then
    delay_ms = delay_ms + action.timeout_ms
  end
  alter_call(c, action, kind.call, delay_ms, fault.status)
  return delay_ms
end

-- ---- nodes --------------------------------------------------------------------------------------

--- By name, function(c, node, fault, hold, action) causes a fault, waits in hold(label), and heals
--- it. The label marks the period on the report page. `action` is the trigger, if there is one.
---
--- The test may stop and start nodes at the same time, so a node can already be in the state that a
--- fault needs. The functions therefore ignore the errors "not_found" and "exists".
local hit_node = {}
faults.hit_node = hit_node

--- Returns false if the fault would have no effect, or if healing it would undo a step of the test.
function faults.can_hit_node(node, fault)
  if fault.fault == "drain" then
    return not node.is_drained
  end
  if fault.fault == "move" then
    return #maintenance.list_singletons(node) > 0
  end
  return true
end

local function start(c, node)
  local started, err = c:restart(node.id)
  if not started and err.code ~= "exists" then
    expect.raise(("%s did not start after a fault: %s"):format(node, err.message))
  end
end

local function step_wall_clock(c, node, by_ms)
  core.notify("cluster_step_wall", c.number, node.id, by_ms)
end

function hit_node.crash(c, node, fault, hold)
  c:crash(node.id, { host = fault.fault == "power_loss" })
  hold()
  start(c, node)
end

hit_node.power_loss = hit_node.crash

function hit_node.restart(c, node, _, hold)
  core.request("cluster_stop", c.number, node.id)
  hold()
  start(c, node)
end

function hit_node.pause(c, node, _, hold)
  c:pause(node.id)
  hold()
  if node:alive() then
    c:resume(node.id)
  end
end

-- The clocks of a suspended virtual machine stop, so its supervisors miss their deadlines.
function hit_node.host_pause(c, node, fault, hold)
  local start_ms = core.now_ms()
  -- skew takes an offset and a drift. Afterward, only the wall clock makes up for the lost time.
  c:skew(node.id, 0, STOPPED_CLOCK_PPM)
  hit_node.pause(c, node, fault, hold)
  c:skew(node.id, 0, 0)
  step_wall_clock(c, node, math.floor(core.now_ms() - start_ms))
end

function hit_node.partition(c, node, _, hold)
  local was_isolated = c:is_isolated(node.id)
  c:isolate(node.id)
  hold()
  if not was_isolated then
    c:connect(node.id)
  end
end

function hit_node.clock_step(c, node, fault, hold)
  step_wall_clock(c, node, fault.by_ms)
  hold()
  step_wall_clock(c, node, -fault.by_ms)
end

-- ---- operators ----------------------------------------------------------------------------------

-- A leader passes its leadership on, and any other node receives it. As in production, this can
-- fail.
function hit_node.transfer(c, node)
  if c:leader() == node then
    c:transfer()
  else
    c:transfer(node.id)
  end
end

function hit_node.redeploy(c, node)
  apps.redeploy(c, node)
end

function hit_node.reconfigure(c, node, fault)
  apps.reconfigure(c, node, fault.settings or c.settings or {})
end

function hit_node.drain(c, node, _, hold)
  maintenance.force_drain(c, node, START_DRAIN)
  hold "drained"
  -- If the test has drained the node in the meantime, that drain must stay in effect.
  if not node.is_drained then
    maintenance.force_drain(c, node, END_DRAIN)
  end
end

function hit_node.move(c, node)
  maintenance.move_singletons(c, node)
end

-- ---- broken hosts -------------------------------------------------------------------------------

-- Chooses how one call to a broken mock fails. A hanging program exits when the fault ends, in
-- remaining_ms.
local function break_call(c, fault, action, remaining_ms)
  local is_hang = fault.fault == "host_hang"
  local is_datagram = action.kind == "socket" and not action.is_stream
  local is_http_without_status = action.kind == "http" and not fault.status
  if is_hang and action.kind == "program" then
    alter_call(c, action, "error", remaining_ms)
  elseif is_hang or is_datagram then
    alter_call(c, action, "lose_request", 0)
  elseif action.is_stream or is_http_without_status then
    alter_call(c, action, "refuse", FAILURE_MS)
  else
    alter_call(c, action, "error", FAILURE_MS, fault.status)
  end
end

-- Makes each call of the victims to one mock fail or hang. A failing mock also ends its running
-- programs and its open connections.
local function break_mock(c, node, fault, hold, trigger)
  local name = fault.mock or trigger.mock
  local until_ms = core.now_ms() + (fault.for_ms or faults.DEFAULT_FOR_MS)
  local victims = faults.list_victims(c, node, fault)
  local is_hang = fault.fault == "host_hang"
  local function on_action(action)
    local is_victims_call = action.mock == name and names.is_one_of(c.members[action.node], victims)
    if is_victims_call and action.point == "before" then
      break_call(c, fault, action, math.max(0, until_ms - core.now_ms()))
    end
  end
  local _ <close> = actions.listen(c, on_action)
  -- The listener was added too late for the call that has triggered the fault. Without a delay, no
  -- time has passed since then, so that call can still be hit.
  if trigger and not fault.delay_ms then
    on_action(trigger)
  end
  for _, victim in ipairs(victims) do
    victim.broken[name] = true
    if not is_hang and victim:alive() then
      core.notify("node_fail_runs", c.number, victim.id, name)
      if c.mocks[name].server then
        c.mocks[name].server:reset_connections(victim)
      end
    end
  end
  hold(name .. (is_hang and " hangs" or " fails"))
  for _, victim in ipairs(victims) do
    victim.broken[name] = nil
  end
end

hit_node.host_error = break_mock
hit_node.host_hang = break_mock
hit_node.dependency_down = break_mock

return faults
