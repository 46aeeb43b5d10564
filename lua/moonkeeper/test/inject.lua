-- c:inject and c:wait_action: faults that are aimed at the actions of scripts.
--
-- A fault is aimed if it has a filter that selects an action. Otherwise it is due at once, or after
-- delay_ms. An injection has these states:
--
--   armed     It waits for its action. Disarming it leads directly to "finished".
--   active    The fault is in effect.
--   finished  The fault is healed, or will never occur.
--
-- Each injection has a task that waits for the action, causes the fault, waits for its end and
-- heals (undoes) it. The entry of the fault in KINDS selects one of two paths:
--
--   kind.call   The fault spoils the one call that has triggered it (try_hit_call).
--   kind.layer  The fault occupies an aspect of a node, such as its process or network
--               (try_hit_node).
--
-- The actor is the node that performs the action. For triggers, see actions.lua.
local actions = require "moonkeeper.test.actions"
local apps = require "moonkeeper.test.apps"
local check = require "moonkeeper.test.check"
local core = require "moonkeeper.core"
local expect = require "moonkeeper.test.expect"
local faults = require "moonkeeper.test.faults"
local fault_log = require "moonkeeper.test.fault_log"
local fault_options = require "moonkeeper.test.fault_options"
local KINDS = require "moonkeeper.test.fault_kinds"
local script_errors = require "moonkeeper.test.script_errors"

local WAIT_FAILOVERS = 2 -- the default time limit of a wait, in multiples of c.failover_ms
local MARK_START <const> = true
local MARK_END <const> = false

local inject = {}

-- ---- injections ---------------------------------------------------------------------------------

---@class test.Injection
---@field cluster test.Cluster
---@field fault t.Fault
---@field schedule explore.Candidate? The schedule of c:explore that the fault belongs to.
---@field state "armed"|"active"|"finished"
---@field task table The task that causes and heals the fault.
---@field entry fault_log.Entry? Present once the fault has begun.
local Injection = { __name = "injection" }
Injection.__index = Injection

local busy = {} -- the layers that have an active fault, by "CLUSTER/NODE/LAYER/MOCK"

-- Returns the initial member with the next ID, or the first one after the last.
local function get_next_member(c, node)
  return c.members[node.id % c.n + 1]
end

-- Returns the node that a fault hits, or nil if there is none at the moment. Without an action, the
-- leader takes the place of the actor.
local function find_target(c, fault, action)
  if c.members[fault.target] then
    return c.members[fault.target]
  end
  local leader = c:leader()
  local actor = action and c.members[action.node] or leader
  if fault.target == "leader" then
    return leader
  end
  if fault.target ~= "other" or not actor then
    return actor
  end
  -- The leader is a separate target, so it is chosen only if there is no third node.
  local other = get_next_member(c, actor)
  if other == leader and c.n > 2 then
    return get_next_member(c, other)
  end
  return other
end

---@param self test.Injection
local function activate(self, node, action)
  self.state = "active"
  script_errors.on_fault(self.cluster)
  self.entry = fault_log.add(self.fault, node, action, self.schedule ~= nil)
end

-- The option `faults` of a mock applies only to c:explore, so that a test can still aim any fault
-- at it.
---@param self test.Injection
local function can_hit_dependency(self, kind, action)
  local mock = self.cluster.mocks[self.fault.mock or action.mock]
  if not kind.can_hit(action, mock) then
    return false
  end
  return not self.schedule or faults.is_allowed(self.fault.fault, mock)
end

-- Spoils a call, and returns true once the fault has ended. Returns false at once if the fault does
-- not apply to the call, or if the call already has one.
---@param self test.Injection
local function try_hit_call(self, kind, action)
  if action.has_fault or not can_hit_dependency(self, kind, action) then
    return false
  end
  local duration_ms = faults.hit_call(self.cluster, self.fault, action)
  activate(self, self.cluster.members[action.node], action)
  core.sleep(duration_ms + 1) -- The fault must still be active when the script sees its effect.
  return true
end

-- Marks the start or the end of the fault on the report page, if the fault has a label.
---@param self test.Injection
local function mark_victims(self, label, is_start)
  if not label then
    return
  end
  local c = self.cluster
  for _, node in ipairs(faults.list_victims(c, self.entry.node, self.fault)) do
    core.notify("cluster_mark", c.number, node.id, label, is_start, core.now_ms())
  end
end

-- Waits until the fault is to be healed: after for_ms, or earlier if the trigger of heal_at fires.
---@param self test.Injection
local function wait_for_healing_time(self, heal_trigger, label)
  local for_ms = self.fault.for_ms or faults.DEFAULT_FOR_MS
  mark_victims(self, label, MARK_START)
  local heal_action
  if heal_trigger then
    heal_action = heal_trigger:wait(for_ms)
  else
    core.sleep(for_ms)
  end
  fault_log.begin_healing(self.entry, heal_action)
  mark_victims(self, label, MARK_END)
end

-- Returns the target unless it is down. A fault that hits all nodes needs one only for its entry in
-- the log.
local function choose_node(c, fault, action)
  if KINDS[fault.fault].hits_all then
    return c.members[action and action.node or 1]
  end
  local node = find_target(c, fault, action)
  if node and node:alive() then
    return node
  end
  return nil
end

-- Marks the layer of a fault as busy on all of its victims, and returns the keys in `busy`. Returns
-- nil, and marks nothing, if one of them is taken. Each mock is a separate layer.
local function occupy_layer(c, node, fault, action)
  local kind = KINDS[fault.fault]
  local mock
  if kind.layer == "mock" then
    mock = fault.mock or action.mock
  end
  local keys = {}
  for i, victim in ipairs(faults.list_victims(c, node, fault)) do
    keys[i] = ("%d/%d/%s/%s"):format(c.number, victim.id, kind.layer, mock)
    if busy[keys[i]] then
      return nil
    end
  end
  for _, key in ipairs(keys) do
    busy[key] = true
  end
  return keys
end

-- Causes a fault of a node, and returns true once it is healed. Returns false at once if the target
-- does not exist, is down, or already has a fault of this layer.
---@param self test.Injection
local function try_hit_node(self, kind, action, heal_trigger)
  local c = self.cluster
  local fault = self.fault
  if kind.can_hit and not can_hit_dependency(self, kind, action) then
    return false
  end
  local node = choose_node(c, fault, action)
  if not node or not faults.can_hit_node(node, fault) then
    return false
  end
  local keys = occupy_layer(c, node, fault, action)
  if not keys then
    return false
  end
  activate(self, node, action)
  local function hold(label)
    wait_for_healing_time(self, heal_trigger, label)
  end
  local cause_and_heal = faults.hit_node[fault.fault]
  cause_and_heal(c, node, fault, hold, action)
  for _, key in ipairs(keys) do
    busy[key] = nil
  end
  return true
end

-- Waits until the fault is due, causes it and heals it. `trigger` is nil unless the fault is aimed,
-- and `heal_trigger` is nil without heal_at.
---@param self test.Injection
local function cause_fault(self, trigger, heal_trigger)
  local fault = self.fault
  local kind = KINDS[fault.fault]
  local has_hit
  repeat -- If the fault is impossible at its action, it is tried at the next one.
    local action = trigger and trigger:wait()
    if fault.delay_ms then
      core.sleep(fault.delay_ms)
    end
    -- An exploration may fork here. take() returns true only in the process that is to have this
    -- fault.
    if self.schedule and not self.schedule:take() then
      return
    end
    if kind.call then
      has_hit = try_hit_call(self, kind, action)
    else
      has_hit = try_hit_node(self, kind, action, heal_trigger)
    end
  until has_hit or not trigger
end

-- The task of an injection, which owns both triggers. Closing the cluster makes its requests fail,
-- so errors are ignored from then on.
---@param self test.Injection
local function run_injection(self, trigger, heal_trigger)
  local _ <close> = trigger
  local _ <close> = heal_trigger
  local ok, err = pcall(cause_fault, self, trigger, heal_trigger)
  if self.state == "finished" then
    -- Disarming has canceled this task. Raising that error again would produce a costly traceback.
    return
  end
  self.state = "finished"
  if self.entry then
    fault_log.finish(self.entry)
  end
  if not ok and not self.cluster.closed then
    error(err, 0)
  end
end

--- Arms a fault. `schedule` is the schedule of c:explore that it belongs to, if any. The fault then
--- occurs only if schedule:take() returns true when it is due.
function inject.arm(c, fault, schedule)
  local usage = schedule and "--schedule" or "inject"
  local err = fault_options.find_fault_error(c, fault)
  if err then
    expect.usage_error(usage .. ": " .. err)
  end
  check.ms(usage, "for_ms", fault.for_ms or 0)
  check.ms(usage, "delay_ms", fault.delay_ms or 0)
  local filter = fault
  if KINDS[fault.fault].call then
    filter = setmetatable({ point = "before" }, { __index = fault })
  end
  fault_log.follow(c)
  local self =
    setmetatable({ cluster = c, fault = fault, schedule = schedule, state = "armed" }, Injection)
  -- The triggers begin to count now, and not when the task first runs.
  local trigger, heal_trigger
  if fault_options.is_aimed(fault) then
    trigger = actions.trigger(c, filter)
  end
  if fault.heal_at then
    heal_trigger = actions.trigger(c, fault.heal_at)
  end
  self.task = core.spawn_fixture(run_injection, self, trigger, heal_trigger)
  return self
end

--- Prevents the fault if it has not begun.
function Injection:disarm()
  if self.state ~= "armed" then
    return
  end
  self.state = "finished"
  self.task:cancel("the fault was disarmed")
end

--- Waits until the fault has occurred and is healed. Returns the node that it hit.
function Injection:wait(timeout_ms)
  timeout_ms = check.ms(
    "wait(timeout_ms)",
    "timeout_ms",
    timeout_ms or WAIT_FAILOVERS * self.cluster.failover_ms
  )
  self.cluster:run_until(function()
    return self.state ~= "armed"
  end, timeout_ms, "no action matched the fault " .. self.fault.fault)
  core.wait_task(self.task)
  if not self.entry then
    expect.raise(("the fault %s found no node to hit"):format(self.fault.fault))
  end
  return self.entry.node
end

-- ---- cluster methods ----------------------------------------------------------------------------

local function require_simulation(c, method)
  if c.mode ~= "sim" then
    expect.usage_error(method .. ' requires simulation: use t.requires("sim")')
  end
end

function inject.inject(c, fault)
  require_simulation(c, "inject")
  if type(fault) == "table" then
    apps.check_settings(c, "inject", fault.settings)
    fault.mock = c.mock_names[fault.mock] or fault.mock
  end
  return inject.arm(c, check.number_nodes(fault))
end

function inject.wait_action(c, filter, timeout_ms)
  require_simulation(c, "wait_action")
  local err = fault_options.find_filter_error(filter)
  if err then
    expect.usage_error("wait_action: " .. err)
  end
  timeout_ms = check.ms(
    "wait_action(filter, timeout_ms)",
    "timeout_ms",
    timeout_ms or WAIT_FAILOVERS * c.failover_ms
  )
  local trigger <close> = actions.trigger(c, filter)
  local action = trigger:wait(timeout_ms)
  if not action then
    expect.raise(("no action matched within %d ms"):format(math.floor(timeout_ms)))
  end
  return action
end

return inject
