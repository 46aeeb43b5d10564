-- c:monitor: checks throughout a test that work makes progress, and that `moonkeeper status` tells
-- the truth about it. See t.MonitorOptions in meta/test.lua.
--
-- A task samples the work. An outage begins with the first sample that finds it down, and ends once
-- it has worked for stable_ms. Each limit starts again with every new fault, because a long enough
-- series of faults would exceed any limit.
--
--   State       down_since_ms  up_since_ms
--   up          nil            set
--   down        set            nil
--   recovering  set            set          The work is up, but not yet for stable_ms.
--
-- Periodic work reports a count instead of a boolean. It is up only in a sample in which the count
-- has changed, and one such sample ends the outage.
--
-- The monitor enforces up to three limits:
--
--   max_outage_ms      How long the work may be down while a healthy node could do it
--                      (check_progress).
--   max_unreported_ms  How long it may be down before the status reports an error (check_status).
--   clear_ms           How long the status may report an error after the recovery (check_status).
local check = require "moonkeeper.test.check"
local core = require "moonkeeper.core"
local diff = require "moonkeeper.test.diff"
local expect = require "moonkeeper.test.expect"
local fault_log = require "moonkeeper.test.fault_log"
local mocks = require "moonkeeper.test.mocks"
local names = require "moonkeeper.util.names"
local task = require "moonkeeper.api.task"

local DEFAULTS = { poll_ms = 100, stable_ms = 1000 }
local CLEAR_FAILOVERS = 2 -- the default of clear_ms, in multiples of c.failover_ms
local WHOLE_CLUSTER <const> = 0 -- replaces the node ID in a mark on the report page
local OUTAGE_START <const> = true
local OUTAGE_END <const> = false
local STATUS_POLL_MS = 1000
local SAMPLE_MIN_MS = 1000 -- the shortest timeout of a sample
-- Reports show an outage once it has lasted for this fraction of its limit, which spares them most
-- of the pauses of periodic work.
local SHOWN_OUTAGE_DIVISOR = 10
local OPTION_MAX_MS = 100000000

local monitor = {}

--- For each monitor, { name, length_ms, is_cut_short }: the longest time for which a healthy node
--- could have done the work but none did.
monitor.outages = core.array {}

---@class test.Monitor It also has the durations of t.MonitorOptions.
---@field cluster test.Cluster
---@field name string
---@field where string? The line of the test that has started the monitor.
---@field working fun(): boolean|number|nil
---@field is_eligible fun(node: test.Node): boolean
---@field limit_ms number The greater of max_outage_ms and max_unreported_ms.
---@field longest table The monitor's entry in monitor.outages.
---@field down_since_ms number? Start of the current outage.
---@field up_since_ms number? Time since which all samples have found the work up.
---@field count number? The last number that `working` has returned. Only periodic work has one.
---@field recovered_at_ms number End of the last outage.
---@field excused_at_ms number The last time at which no healthy eligible node had a quorum.
---@field degraded_at_ms number The last time at which a member was down or cut off, which `status` reports.
---@field checked_at_ms number The last time at which the status was read.
---@field is_shown boolean Whether the report shows the current outage.
---@field is_stopped boolean?
local Monitor = { __name = "monitor" }
Monitor.__index = Monitor

local function seconds(ms)
  return ("%.1f s"):format(ms / 1000)
end

-- These two functions test the state; see the table at the top. Neither is true while the work is
-- recovering.
local function is_up(self)
  return self.down_since_ms == nil
end

local function is_down(self)
  return self.up_since_ms == nil
end

-- Fails the test at the line that has started the monitor, and notes whether that cuts an outage
-- short.
function Monitor:fail(format, ...)
  local failure = expect.failure(format:format(...))
  failure.where = self.where
  self.longest.is_cut_short = is_down(self)
  error(failure, 0)
end

-- ---- the cluster --------------------------------------------------------------------------------

-- Returns the quorate nodes, which are the running members that are connected to a majority of the
-- voters. The second result is true if all members are quorate.
local function list_quorate_nodes(c)
  local running = {}
  local voters = 0
  local members = 0
  local quorate = {}
  for _, node in ipairs(c.members) do
    if node.is_voter then
      voters = voters + 1
    end
    if node.is_member then
      members = members + 1
    end
    if node.is_member and node:is_running() then
      table.insert(running, node)
    end
  end
  for _, node in ipairs(running) do
    local votes = 0
    for _, other in ipairs(running) do
      if other.is_voter and c:is_connected(node.id, other.id) then
        votes = votes + 1
      end
    end
    if 2 * votes > voters then
      table.insert(quorate, node)
    end
  end
  return quorate, #quorate == members
end

-- Returns a node that could do the work. Only a fault with a `layer` affects the node itself; any
-- other spoils a single call, and does not make the node unhealthy.
function Monitor:find_healthy_node(nodes)
  for _, node in ipairs(nodes) do
    local has_fault = fault_log.is_active(self.cluster, function(entry)
      local is_victim = entry.node == node or entry.kind.hits_all
      return is_victim and entry.kind.layer
    end)
    if not has_fault and not node.is_drained and self.is_eligible(node) then
      return node
    end
  end
end

-- Returns why `moonkeeper status` would fail if it reached all members, or nil.
local function find_status_error(c, nodes)
  for _, node in ipairs(nodes) do
    local status = node:status()
    if not status then
      return ("%s is unreachable"):format(node)
    end
    for _, problem in ipairs(status.problems) do
      if problem.severity ~= "warning" then
        return ("%s: %s"):format(node, problem.cause)
      end
    end
  end
  if not c:leader() then
    return "there is no leader"
  end
end

-- ---- sampling -----------------------------------------------------------------------------------

-- Returns a function that tells whether the program is running on a node where it is not broken.
local function watch_program(c, name)
  -- The driver numbers the programs from 0, in the order in which they have started.
  local next_number = 0
  local running = {} -- the numbers of the program's instances that are not known to have ended
  local function fetch(number)
    return assert(core.request("cluster_programs", c.number, number))[1]
  end
  return function()
    local started = fetch(next_number)
    while started do
      if started.name == name then
        table.insert(running, next_number)
      end
      next_number = next_number + 1
      started = fetch(next_number)
    end
    for i = #running, 1, -1 do
      local run = fetch(running[i])
      if run.ended_ms then
        table.remove(running, i)
      elseif not c:node(run.node):is_broken(name) then
        return true
      end
    end
    return false
  end
end

function Monitor:mark_page(is_start, time_ms)
  local label = self.name .. " is down"
  core.notify("cluster_mark", self.cluster.number, WHOLE_CLUSTER, label, is_start, time_ms)
end

-- Adds the start of the current outage to the reports, unless they already show it.
function Monitor:show_outage_start()
  if self.is_shown then
    return
  end
  self.is_shown = true
  self:mark_page(OUTAGE_START, self.down_since_ms)
  fault_log.add_note(("%s has been down since %.3f s"):format(self.name, self.down_since_ms / 1000))
end

-- Adds the end of the current outage to the reports, if they show its start.
function Monitor:show_outage_end()
  if not self.is_shown then
    return
  end
  self.is_shown = false
  self:mark_page(OUTAGE_END, self.up_since_ms)
  local length = seconds(self.up_since_ms - self.down_since_ms)
  fault_log.add_note(("%s works again after %s"):format(self.name, length))
end

-- Interprets a result of `working`. The first count shows no progress, because it has no
-- predecessor.
local function shows_progress(value, previous_count)
  if type(value) == "number" then
    return value ~= (previous_count or value)
  end
  return value and value ~= core.null
end

-- Records a sample that has lasted from start_ms to now_ms, and has found the work down.
function Monitor:record_down(start_ms, now_ms)
  self.down_since_ms = self.down_since_ms or start_ms
  self.up_since_ms = nil
  if now_ms - self.down_since_ms >= self.limit_ms / SHOWN_OUTAGE_DIVISOR then
    self:show_outage_start()
  end
end

-- Records a sample that has found the work up. `is_count` is true for periodic work.
function Monitor:record_up(now_ms, is_count)
  self.up_since_ms = self.up_since_ms or now_ms
  local is_stable = is_count or now_ms - self.up_since_ms >= self.stable_ms
  if self.down_since_ms and is_stable then
    self:show_outage_end()
    -- clear_ms counts from recovered_at_ms. Periodic work looks down between any two counts, so
    -- clear_ms might never pass if each count were a recovery. Only a gap that exceeds the limit is
    -- treated as one.
    if not is_count or now_ms - self.down_since_ms > self.limit_ms then
      self.recovered_at_ms = now_ms
    end
    self.down_since_ms = nil
  end
end

-- Calls `working` once, and updates the state. A function that blocks must not suspend the limits,
-- so the work counts as down after a timeout.
function Monitor:sample()
  local start_ms = core.now_ms()
  local value = task.with_timeout(math.max(SAMPLE_MIN_MS, self.limit_ms // 2), self.working)
  if type(value) == "string" then
    self:fail("monitor: working must return a boolean or a number, got %q", value)
  end
  local now_ms = core.now_ms()
  local is_count = type(value) == "number"
  local is_working = shows_progress(value, self.count)
  if is_count then
    self.count = value
  end
  if is_working then
    self:record_up(now_ms, is_count)
  else
    self:record_down(start_ms, now_ms)
  end
end

-- ---- invariants ---------------------------------------------------------------------------------

-- Called with the quorate nodes while the work is down. Updates the longest outage, and enforces
-- max_outage_ms. Only the limit starts again with a new fault.
function Monitor:check_progress(nodes)
  local now_ms = core.now_ms()
  local node = self:find_healthy_node(nodes)
  if not node then
    self.excused_at_ms = now_ms
  end
  local since_ms = math.max(self.down_since_ms, self.excused_at_ms)
  self.longest.length_ms = math.max(self.longest.length_ms, now_ms - since_ms)
  local fault_began_ms = fault_log.get_latest_times(self.cluster)
  since_ms = math.max(since_ms, fault_began_ms)
  if self.max_outage_ms and now_ms - since_ms > self.max_outage_ms then
    self:fail(
      "%s was down for more than %s, although %s was healthy and had a quorum\n"
        .. "The outage began at %.6f s.",
      self.name,
      seconds(self.max_outage_ms),
      node,
      self.down_since_ms / 1000
    )
  end
end

-- Returns true if a fault has begun since the given time, or if a member is down or cut off.
local function is_disturbed_since(c, time_ms)
  local fault_began_ms = fault_log.get_latest_times(c)
  if fault_began_ms >= time_ms then
    return true
  end
  local _, are_all_quorate = list_quorate_nodes(c)
  return not are_all_quorate
end

-- Takes samples for up to stable_ms, and returns true once one finds the work up. A script can
-- clear its problem a moment before the work shows an effect.
function Monitor:wait_for_resumption()
  local until_ms = core.now_ms() + self.stable_ms
  repeat
    core.sleep(self.poll_ms)
    self:sample()
  until not is_down(self) or core.now_ms() >= until_ms
  return not is_down(self)
end

-- Returns "fail" if the work has been down for max_unreported_ms, "pass" if it has been up for
-- clear_ms, and nil if the status may do either. Both periods count only from the last change in
-- the cluster's health.
function Monitor:find_expected_status(now_ms)
  local c = self.cluster
  local fault_began_ms, fault_ended_ms = fault_log.get_latest_times(c)
  local steady_ms = math.max(self.degraded_at_ms, fault_began_ms, fault_ended_ms)
  if is_down(self) then
    if now_ms - math.max(steady_ms, self.down_since_ms) > self.max_unreported_ms then
      return "fail"
    end
  elseif is_up(self) and not fault_log.is_active(c) then
    if now_ms - math.max(steady_ms, self.recovered_at_ms) > self.clear_ms then
      return "pass"
    end
  end
  return nil
end

-- Enforces max_unreported_ms and clear_ms. `nodes` are the quorate nodes.
function Monitor:check_status(nodes)
  local c = self.cluster
  local now_ms = core.now_ms()
  local expected = self:find_expected_status(now_ms)
  if not expected or now_ms - self.checked_at_ms < STATUS_POLL_MS then
    return
  end
  self.checked_at_ms = now_ms
  local problem = find_status_error(c, nodes)
  -- A fault or a step of the test may have intervened while the status was read.
  if is_disturbed_since(c, now_ms) then
    return
  end
  if expected == "fail" and not problem and not self:wait_for_resumption() then
    self:fail(
      "%s was down for more than %s, but status reported no error\nThe outage began at %.6f s.",
      self.name,
      seconds(self.max_unreported_ms),
      self.down_since_ms / 1000
    )
  elseif expected == "pass" and problem and c:leader() then
    self:fail(
      "status reported an error %s after the faults had ended and %s worked\n%s",
      seconds(self.clear_ms),
      self.name,
      problem
    )
  end
end

function Monitor:step()
  self:sample()
  local has_limit_to_check = is_down(self) or self.max_unreported_ms
  if not has_limit_to_check then
    return
  end
  local nodes, are_all_quorate = list_quorate_nodes(self.cluster)
  if not are_all_quorate then
    self.degraded_at_ms = core.now_ms()
  end
  if is_down(self) then
    self:check_progress(nodes)
  end
  if self.max_unreported_ms then
    self:check_status(nodes)
  end
end

function Monitor:run()
  while not self.is_stopped and not self.cluster.closed do
    local ok, err = pcall(self.step, self)
    if not ok and not self.cluster.closed then
      error(err, 0)
    end
    core.sleep(self.poll_ms)
  end
end

-- ---- the test's interface -----------------------------------------------------------------------

-- Without max_unreported_ms, the monitor ignores the status.
---@param self test.Monitor
local function is_status_clear(self)
  if not self.max_unreported_ms then
    return true
  end
  local nodes = list_quorate_nodes(self.cluster)
  return not find_status_error(self.cluster, nodes)
end

-- Called when settle() has run out of time. That is a failure only if nothing is wrong with the
-- cluster.
function Monitor:check_unsettled(has_worked)
  local c = self.cluster
  local nodes, are_all_quorate = list_quorate_nodes(c)
  if self.is_stopped or not are_all_quorate or fault_log.is_active(c) then
    return
  end
  if has_worked then
    self:fail(
      "status still reports an error although %s has worked\n%s",
      self.name,
      find_status_error(c, nodes)
    )
  elseif self.max_outage_ms and not self:find_healthy_node(nodes) then
    self:fail("%s is still down, and no node is eligible for it", self.name)
  end
end

--- Waits until the work is up and the status is clear, or until the limits for both have passed.
--- Meanwhile, the task of the monitor continues to enforce those limits.
function Monitor:settle()
  local wait_ms = 2 * (self.limit_ms + self.stable_ms + self.poll_ms + STATUS_POLL_MS)
  if self.max_unreported_ms then
    wait_ms = wait_ms + self.clear_ms
  end
  -- The wait must not count against the test's time limit.
  core.notify("scenario_extend", wait_ms + self.poll_ms)
  local until_ms = core.now_ms() + wait_ms
  local has_worked = false
  while not self.is_stopped and core.now_ms() < until_ms do
    core.sleep(self.poll_ms)
    -- Periodic work is down again in the next sample, so it needs to have worked only once.
    local is_periodic = self.count ~= nil
    if is_up(self) then
      has_worked = true
    elseif not is_periodic then
      has_worked = false
    end
    if has_worked and is_status_clear(self) then
      return
    end
  end
  self:check_unsettled(has_worked)
end

function Monitor:stop()
  self:settle()
  self.is_stopped = true
  return self.longest.length_ms
end

local function check_options(c, opts)
  opts = check.options("monitor", opts) or {}
  if (opts.working == nil) == (opts.program == nil) then
    expect.usage_error "monitor: specify either working or program"
  elseif opts.program and not mocks.is_program(c, opts.program) then
    expect.usage_error(
      ("monitor: unknown program %s; define it with c:program"):format(diff.show(opts.program))
    )
  elseif opts.clear_ms and not opts.max_unreported_ms then
    expect.usage_error "monitor: clear_ms requires max_unreported_ms"
  end
  for name, value in pairs(opts) do
    if name:find "_ms$" and not (value >= 1 and value <= OPTION_MAX_MS) then
      expect.usage_error(("monitor: %s must be between 1 and %d"):format(name, OPTION_MAX_MS))
    end
  end
  return opts
end

-- Converts the option `nodes` to a function that tells whether a node may do the work.
local function to_predicate(c, nodes)
  if type(nodes) == "function" then
    return nodes
  end
  local is_list = type(nodes) == "table" and #nodes > 0
  if nodes ~= nil and not is_list then
    expect.usage_error "monitor: nodes must be a list of nodes or a function"
  end
  check.known_nodes(c, nodes or {})
  return function(node)
    return not nodes or names.is_one_of(node.id, nodes)
  end
end

function monitor.start(c, opts)
  opts = check_options(c, opts)
  local now_ms = core.now_ms()
  local self = setmetatable({
    cluster = c,
    name = opts.name or opts.program or "the work",
    where = expect.location(),
    working = opts.working or watch_program(c, opts.program),
    is_eligible = to_predicate(c, opts.nodes),
    max_outage_ms = opts.max_outage_ms,
    max_unreported_ms = opts.max_unreported_ms,
    limit_ms = math.max(opts.max_outage_ms or 0, opts.max_unreported_ms or 0),
    is_shown = false,
    excused_at_ms = now_ms,
    degraded_at_ms = now_ms,
    recovered_at_ms = now_ms,
    checked_at_ms = now_ms,
    clear_ms = opts.clear_ms or CLEAR_FAILOVERS * c.failover_ms,
  }, Monitor)
  for name, default in pairs(DEFAULTS) do
    self[name] = opts[name] or default
  end
  self.longest = { name = self.name, length_ms = 0 }
  table.insert(monitor.outages, self.longest)
  table.insert(c.monitors, self)
  core.spawn_fixture(self.run, self)
  return self
end

return monitor
