-- The controller runs on the leader. It applies scheduling decisions and trims the task history.
local mk = require "moonkeeper"
local plan = require "tasks.plan"
local record = require "tasks.record"
local tables = require "tasks.tables"

local RETRY_MS, PROBE_MS = 500, 1000

local Controller = {}
Controller.__index = Controller

-- Applies changes to a task. Returns the new value, or nil and an error.
function Controller:change(id, changes)
  local task = self.view.store.by_id[id]
  return self.view.store:write(id, tables.with(task.value, changes), task.version, self.lead.token)
end

-- Schedules one task. Returns the delay until it must be checked again, or nil to wait for a
-- change.
function Controller:schedule(id, survey)
  local task = self.view.store.by_id[id]
  if not task or record.FINISHED[task.value.state] then return nil end
  local changes, wait_ms = plan.decide(self.settings, task, survey, self.view.offline_since,
    mk.time.wall_ms())
  local before = task.value.node
  if changes and self:change(id, changes) then
    local after = changes.state == "assigned" and changes.node
    if before then survey.load[before] = (survey.load[before] or 1) - 1 end
    if after then survey.load[after] = (survey.load[after] or 0) + 1 end
    if changes.state == "queued" then wait_ms = 0 end
  end
  self.lead:check()
  return wait_ms
end

function Controller:rebalance(survey)
  if mk.time.now_ms() < self.next_rebalance_ms then return end
  self.next_rebalance_ms = mk.time.now_ms() + self.settings.rebalance_ms
  local id, changes = plan.move(self.settings, self.view.store.by_id, survey, mk.time.wall_ms())
  if id then self:change(id, changes) end
end

function Controller:trim_history()
  local tasks, finished = self.view.store.by_id, {}
  for id, task in pairs(tasks) do
    if record.FINISHED[task.value.state] then finished[#finished + 1] = id end
  end
  if #finished <= self.settings.history then return end
  -- Sort by completion order.
  table.sort(finished, function(a, b) return tasks[a].version < tasks[b].version end)
  for i = 1, #finished - self.settings.history do self.view.store:delete(finished[i], self.lead.token) end
end

-- Performs all pending work and returns the delay until the next step.
function Controller:step()
  local survey, soonest = plan.survey(self.settings, self.view), self.settings.rebalance_ms
  self.load = survey.load
  mk.task.checkpoint()
  for _, id in ipairs(survey.todo) do
    soonest = math.min(soonest, self:schedule(id, survey) or soonest)
  end
  self:rebalance(survey)
  self:trim_history()
  return soonest
end

-- The following nodes are not assigned new tasks, but keep their running tasks as long as they respond to
-- probes:
--
--   * A node that was briefly unreachable several times, and is reported as offline for up to 30 s.
--   * A stale node, such as one with a full disk, which is online but cannot see its assignments.
function Controller:probe(node)
  local view, reply = self.view, mk.cluster.call(node, self.view.probe_topic, nil, PROBE_MS)
  if not reply then return end
  if view.stale[node] and not reply.is_stale then
    view.stale[node], view.offline_since[node] = nil, nil
    view.changed:set()
  elseif view.offline_since[node] then
    view.offline_since[node] = mk.time.now_ms()
  elseif reply.is_stale then
    view.stale[node], view.offline_since[node] = true, mk.time.now_ms()
    view.changed:set()
  end
end

-- Probes the nodes that are offline or have tasks assigned to them.
function Controller:probe_nodes()
  local nodes = tables.with(self.load, self.view.offline_since)
  mk.task.map(tables.sorted_keys(nodes), math.huge, function(node) self:probe(node) end)
end

-- Runs until the leadership ends. `view` is the cluster view maintained by tasks.lua.
local function run_controller(lead, settings, view)
  local controller = setmetatable({ lead = lead, settings = settings, view = view,
    load = {}, -- number of tasks by node, as of the last step
    next_rebalance_ms = mk.time.now_ms() + settings.rebalance_ms }, Controller)
  mk.task.defer(function()
    for node in pairs(view.stale) do view.stale[node], view.offline_since[node] = nil, nil end
  end)
  controller:probe_nodes()
  lead:every(PROBE_MS, function() controller:probe_nodes() end)
  while true do
    view.changed:clear()
    local ok, wait_ms = pcall(controller.step, controller)
    if not ok then
      lead:check()
      mk.log.warn("tasks: retrying after error", { err = tostring(wait_ms) })
    end
    view.changed:wait(ok and math.max(10, wait_ms) or RETRY_MS)
  end
end

return run_controller
