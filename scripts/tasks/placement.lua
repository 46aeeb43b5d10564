-- Chooses nodes for tasks. A Placement is a snapshot of the nodes for one round of decisions.
--
-- A free slot would stay idle for three commits: the end of its last task, the next assignment, and the
-- start. For short tasks, that is most of the time. A node that is finishing one short task after another is
-- therefore assigned more tasks than it has slots, up to the `lookahead` of its offer. Its runner starts them
-- as slots become free, and returns those that wait too long.
local mk = require "moonkeeper"
local kinds = require "tasks.kinds"
local tables = require "tasks.tables"

local Placement = {}
Placement.__index = Placement

function Placement.new(settings, view)
  local self = setmetatable({ settings = settings, view = view,
    is_member = {},
    online = {}, -- { id, offer, is_leader, load, capacity } for each online node that offers slots
    candidates_of = {}, -- cached results of candidates()
  }, Placement)
  for _, member in ipairs(mk.cluster.members()) do
    local id, offer = member.id, view.offers[member.id]
    self.is_member[id] = true
    if offer and offer.slots > 0 and not view.offline_since[id] then
      self.online[#self.online + 1] = { id = id, offer = offer, is_leader = member.is_leader,
        load = view.load[id] or 0, capacity = offer.slots + math.min(offer.lookahead, view:streak(id)) }
    end
  end
  return self
end

-- Returns true if a node with this offer satisfies the requirements of a task; see kinds.requirements.
function Placement.fits(requirements, node, offer)
  local kind, label = requirements.kind, requirements.label
  if kind and not offer.kinds[kind] then return false end
  local has_label = not label or offer.labels[label] or mk.job.allows({ labels = { label } }, node)
  return has_label and mk.job.allows(requirements, node)
end

-- Returns the nodes that may run a task, whether or not they have a free slot. The leader is a candidate only
-- if there is no other.
function Placement:candidates(requirements)
  if self.candidates_of[requirements] then return self.candidates_of[requirements] end
  local candidates, leader = {}, nil
  for _, node in ipairs(self.online) do
    if not mk.job.is_draining(node.id) and Placement.fits(requirements, node.id, node.offer) then
      if node.is_leader then leader = node else candidates[#candidates + 1] = node end
    end
  end
  candidates[1] = candidates[1] or leader
  self.candidates_of[requirements] = candidates
  return candidates
end

-- Returns the least utilized candidate with spare capacity, or nil. The caller increments its `load`.
-- `excluded` is an optional set of node IDs.
function Placement:choose(requirements, excluded)
  local best, best_utilization = nil, math.huge
  for _, node in ipairs(self:candidates(requirements)) do
    local utilization = node.load / node.offer.slots
    local is_excluded = excluded and excluded[node.id]
    if not is_excluded and node.load < node.capacity and utilization < best_utilization then
      best, best_utilization = node, utilization
    end
  end
  return best
end

-- Returns the set of the labels of all nodes, including offline ones.
function Placement:labels()
  if self.all_labels then return self.all_labels end
  local labels = kinds.configured_labels(self.settings)
  for _, offer in pairs(self.view.offers) do labels = tables.with(labels, offer.labels) end
  for node in pairs(self.is_member) do tables.set_of(mk.job.labels(node), labels) end
  self.all_labels = labels
  return labels
end

-- Returns an error message if the kind or the label of a task is unknown.
function Placement:check(requirements)
  local err = requirements.kind and kinds.check_name(self.settings, requirements.kind)
  return err or requirements.label and kinds.check_label(requirements.label, self:labels())
end

-- Selects a movable task and a node that has at least two fewer tasks than the task's current node. The
-- margin prevents oscillation. Returns the task and the ID of the node, or nil.
function Placement:choose_move()
  local active = self.view.active
  local ids = tables.sorted_keys(active)
  for i = #ids, 1, -1 do -- The newest task has probably done the least work.
    local task = active[ids[i]]
    local value = task.value
    if kinds.option(self.settings, value, "movable") and not value.cancel then
      local to = self:choose(kinds.requirements(self.settings, value))
      local has_free_slot = to and to.load < to.offer.slots
      if has_free_slot and to.load + 2 <= self.view.load[value.node] then return task, to.id end
    end
  end
end

return Placement
