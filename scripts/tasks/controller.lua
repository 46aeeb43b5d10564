-- The controller runs on the leader. In each step, it decides on a batch of changes, commits them, and waits
-- until the view contains them, so that the next step starts from the true load of the nodes.
local follow_cancellations = require "tasks.cancellations"
local mk = require "moonkeeper"
local Placement = require "tasks.placement"
local plan = require "tasks.plan"
local Queue = require "tasks.queue"
local Store = require "tasks.store"
local tables = require "tasks.tables"

local RETRY_MS, PROBE_MS, TRIM_MS = 500, 1000, 250
local EXAMINE_MAX = 500 -- classes per step
local PAUSE_MS = 50 -- delay after a step in which no write succeeded

local Controller = {}
Controller.__index = Controller

-- ---- scheduling ----------------------------------------------------------------------------------

-- Returns the time until an active task counts as lost, or nil if its node is online.
function Controller:patience_ms(placement, node, state)
  if not placement.is_member[node] then return 0 end
  local since_ms = self.view.offline_since[node]
  if not since_ms then return nil end
  return since_ms + (state == "running" and self.settings.move_after_ms or 0) - mk.time.now_ms()
end

-- Adds the writes that take tasks away from lost nodes. Returns the time until there can be more.
function Controller:recover(placement, writes)
  local soonest_ms, has_absent_node = math.huge, false
  for node in pairs(self.view.load) do
    if self:patience_ms(placement, node) then has_absent_node = true end
  end
  if not has_absent_node then return soonest_ms end
  for _, task in pairs(self.view.active) do
    local wait_ms = self:patience_ms(placement, task.value.node, task.value.state) or math.huge
    if wait_ms <= 0 then
      writes[#writes + 1] = Store.change(task, plan.recover(self.settings, task.value))
    else
      soonest_ms = math.min(soonest_ms, wait_ms)
    end
  end
  return soonest_ms
end

-- Returns true if the tasks of a class can leave the queue once a slot is free. A class that was valid stays
-- valid, so its tasks wait while an operator moves their label to another node.
local function should_open(placement, class)
  if not class.requirements then return true end
  if not class.is_valid then
    class.error = placement:check(class.requirements)
    class.is_valid = not class.error
  end
  return class.error ~= nil or placement:candidates(class.requirements)[1] ~= nil
end

-- Takes the oldest entries that can leave the queue. An entry has the `node` whose slot it occupies, unless
-- its task will be rejected.
local function take_entries(queue, placement)
  return queue:take(Store.BATCH_MAX, mk.time.cluster_time_ms(), function(class)
    if not class.is_valid then return { error = class.error } end
    local node = placement:choose(class.requirements)
    if not node then return nil end
    node.load = node.load + 1
    return { node = node.id }
  end)
end

-- Returns the entry's node or, if that node has refused the task before, preferably another one.
local function avoid_refusal(placement, entry)
  local refused = tables.set_of(entry.task.value.refused_by or {})
  local other = refused[entry.node] and placement:choose(entry.class.requirements, refused)
  if not other then return entry.node end
  other.load = other.load + 1
  return other.id
end

-- Returns the changes for an entry whose task is queued, or nil if the entry was made for an earlier version.
local function decide(placement, entry)
  local task = entry.task
  if not Queue.is_in_class(task, entry.class) then return nil end
  if not entry.node then return plan.reject(task, entry.error) end
  if (task.value.not_before_ms or 0) > mk.time.cluster_time_ms() then return nil end
  return plan.assign(task.value, avoid_refusal(placement, entry))
end

-- Adds the writes that assign or reject queued tasks. Returns true if there may be more to do at once.
function Controller:assign(placement, writes)
  local view, queue = self.view, self.view.queue
  if view.have_nodes_changed then queue:reexamine() end
  view.have_nodes_changed = false
  local has_more = queue:examine(EXAMINE_MAX, function(class) return should_open(placement, class) end)
  local entries = take_entries(queue, placement)
  if not entries[1] then return has_more end
  self.store:read_all(entries)
  for _, entry in ipairs(entries) do
    local task = entry.task
    if task and task.phase == "queued" then
      local changes = decide(placement, entry)
      if changes then
        writes[#writes + 1] = Store.change(task, changes)
      else -- The entry for the current version may have been dropped as a duplicate of this one.
        queue:put_back(task, not plan.is_rejected(task) and task.value.not_before_ms)
      end
    end
  end
  return true
end

-- Adds the write that moves a task, if it is time for one. Returns the time until the next.
function Controller:rebalance(placement, writes)
  if mk.time.now_ms() >= self.next_rebalance_ms then
    self.next_rebalance_ms = mk.time.now_ms() + self.settings.rebalance_ms
    local task, node = placement:choose_move()
    if task then writes[#writes + 1] = Store.change(task, plan.move(task.value, node)) end
  end
  return self.next_rebalance_ms - mk.time.now_ms()
end

function Controller:commit(writes, listings)
  local view, index = self.view, self.store:write_all(writes, self.lead.token)
  if index then view.changed:wait_until(function() return not view:is_behind(index, listings) end) end
  self.lead:check()
  for _, write in ipairs(writes) do
    -- The delay keeps a task that cannot be written from occupying a slot in every step.
    if write.err and write.task.phase == "queued" then
      view.queue:put_back(write.task, mk.time.cluster_time_ms() + RETRY_MS)
    end
  end
  if not index then mk.task.sleep(PAUSE_MS) end
end

-- Performs one batch of work. Returns the time to wait for a change of the view before the next step.
function Controller:step()
  local view = self.view
  if not view.is_synced then return math.huge end
  local placement, writes, listings = Placement.new(self.settings, view), {}, view.listings
  local wait_ms = self:recover(placement, writes)
  if self:assign(placement, writes) then
    wait_ms = 0
  elseif not writes[1] then
    local release_ms = math.max(0, view.queue:next_release_ms()) - mk.time.cluster_time_ms()
    wait_ms = math.min(wait_ms, release_ms, self:rebalance(placement, writes))
  end
  if not writes[1] then return wait_ms end
  self:commit(writes, listings)
  return 0
end

function Controller:schedule()
  while true do
    self.view.changed:clear()
    local ok, result = pcall(self.step, self)
    if not ok then
      self.lead:check()
      mk.log.warn("tasks: retrying after error", { err = tostring(result) })
      mk.task.sleep(RETRY_MS)
      self.view:build_index() -- The step may have taken entries from the queue.
    elseif result > 0 then
      self.view.changed:wait(result)
    else
      mk.task.checkpoint()
    end
  end
end

-- ---- history -------------------------------------------------------------------------------------

-- Deletes the tasks that finished first. A deletion that fails is repeated in the next call.
function Controller:trim_history()
  local view, settings, previous = self.view, self.settings, self.last_trim
  if previous and view:is_behind(previous.index, previous.listings) then return end
  local excess = view.finished_count - settings.history
  local excess_bytes = view.finished_bytes - settings.history_bytes
  if excess <= 0 and excess_bytes <= 0 then return end
  local summaries, writes, listings = {}, {}, view.listings
  for _, summary in pairs(view.finished) do summaries[#summaries + 1] = summary end
  table.sort(summaries, view.finished_before)
  while #writes < excess or excess_bytes > 0 do
    local summary = summaries[#writes + 1]
    writes[#writes + 1], excess_bytes = { task = summary }, excess_bytes - summary.bytes
  end
  local index = self.store:write_all(writes, self.lead.token)
  self.last_trim = index and { index = index, listings = listings }
end

-- ---- probes --------------------------------------------------------------------------------------

local function probe_topic(settings) return settings.prefix .. ".probe" end

-- Treats an online node that does not run this script as lost. Its offer is closed so that all nodes know,
-- and the script restores the offer when it starts.
function Controller:dismiss(node)
  local view, key = self.view, self.view.node_prefix .. node
  if not view.offline_since[node] then view:set_offline(node, mk.time.now_ms(), true) end
  if not view.offers[node] or view.offers[node].slots == 0 then return end
  local offer, version = mk.kv.get(key)
  if type(offer) ~= "table" then return end
  offer.slots = 0
  mk.kv.set(key, offer, { if_version = version, fence = self.lead.token, reserve = true })
end

-- The following nodes are not assigned new tasks, but keep their running tasks as long as they respond to
-- probes:
--
--   * A node that was briefly unreachable several times, and is reported as offline for up to 30 s.
--   * A stale node, such as one with a full disk, which is online but cannot see its assignments.
function Controller:probe(node)
  local view, reply, err = self.view, mk.cluster.call(node, probe_topic(self.settings), nil, PROBE_MS)
  if err and err.code == "not_found" then return self:dismiss(node) end
  if not reply then return end
  if view.stale[node] and not reply.is_stale then
    view:set_offline(node, nil)
  elseif view.offline_since[node] then
    view.offline_since[node] = mk.time.now_ms()
  elseif reply.is_stale then
    view:set_offline(node, mk.time.now_ms(), true)
  end
end

-- Probes the nodes that are offline or have active tasks.
function Controller:probe_nodes()
  local nodes = tables.with(self.view.load, self.view.offline_since)
  mk.task.map(tables.sorted_keys(nodes), math.huge, function(node) self:probe(node) end)
end

-- ---- interface -----------------------------------------------------------------------------------

local controller = {}

-- Runs until the leadership ends.
function Controller:run()
  local lead, view = self.lead, self.view
  mk.raft.barrier()
  lead:on("member_removed", function(ev) mk.kv.delete(view.node_prefix .. ev.id, { fence = lead.token }) end)
  mk.log.info("tasks: controller started", { token = lead.token })
  mk.task.defer(function()
    view:drop_index()
    for node in pairs(view.stale) do view:set_offline(node, nil) end
  end)
  view:build_index()
  self:probe_nodes()
  lead:every(PROBE_MS, function() self:probe_nodes() end)
  lead:every(TRIM_MS, function()
    if view.is_synced and view.queue:is_index_bloated() then view:build_index() end
    if view.is_synced then self:trim_history() end
  end)
  self:schedule()
end

-- Runs the controller whenever this node is the leader.
function controller.start(settings, view, store)
  mk.cluster.handle(probe_topic(settings), function()
    return { is_leader = mk.raft.is_leader(), is_stale = assert(mk.health.status()).is_stale }
  end)
  mk.while_leader("tasks", function(lead)
    mk.task.spawn(follow_cancellations, settings, store)
    setmetatable({ lead = lead, settings = settings, view = view, store = store,
      next_rebalance_ms = mk.time.now_ms() + settings.rebalance_ms }, Controller):run()
  end)
end

-- Returns true if the node confirms within timeout_ms that it is the leader and runs this script.
function controller.runs_on(settings, node, timeout_ms)
  local reply = mk.cluster.call(node, probe_topic(settings), nil, timeout_ms)
  return reply ~= nil and reply.is_leader
end

return controller
