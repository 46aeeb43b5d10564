-- Chooses the node for each attempt, and makes jobs wait in line while their nodes have no free slot.
--
-- A job occupies at most one slot, from the choice of a node until the attempt has ended. A slot that becomes
-- free goes directly to the first job in that node's line, so no job can be overtaken, and no operation
-- depends on the number of jobs.
local mk = require "moonkeeper"

local Placement = {}
Placement.__index = Placement

local placement = {}

local function can_start(options, member) return member.online and mk.job.is_eligible(options, member.id) end

-- Returns true if a job may start on any of these members.
function placement.has_node(options, members)
  for _, member in ipairs(members) do
    if can_start(options, member) then return true end
  end
  return false
end

-- Returns the IDs of the nodes among which this node, as the leader, chooses.
function placement.candidates(options)
  local ids, leader = {}, mk.info().id
  if not options.spread and mk.job.is_eligible(options, leader) then return { leader } end
  for _, member in ipairs(mk.cluster.members()) do
    if can_start(options, member) then ids[#ids + 1] = member.id end
  end
  return ids
end

-- Each node has `capacity` slots. A job must have the method notify().
function placement.new(capacity)
  return setmetatable({
    capacity = capacity, choices = 0,
    nodes = {}, -- by ID
    occupied = {}, -- ID of the node on which a job occupies a slot
    is_granted = {}, -- whether a job has received its slot while waiting, and has not used it yet
  }, Placement)
end

function Placement:node(id)
  if not self.nodes[id] then
    self.nodes[id] = { load = 0, last_choice = 0, line = { first = 1, last = 0 }, in_line = {} }
  end
  return self.nodes[id]
end

local function join_line(node, job)
  if node.in_line[job] then return end
  node.line.last = node.line.last + 1
  node.line[node.line.last], node.in_line[job] = job, true
end

-- A job stays in the lines of its other nodes when it gets a slot. If it has no use for a later slot, it
-- frees that slot again.
function Placement:serve_line(id)
  local node = self:node(id)
  local line = node.line
  while node.load < self.capacity and line[line.first] do
    local job = line[line.first]
    line[line.first], line.first, node.in_line[job] = nil, line.first + 1, nil
    if not self.occupied[job] then
      self:occupy(job, id)
      self.is_granted[job] = true
      job:notify()
    end
  end
end

-- Records that a job occupies a slot on this node or, if id is nil, none.
function Placement:occupy(job, id)
  local previous = self.occupied[job]
  self.occupied[job], self.is_granted[job] = id, nil
  if id then self:node(id).load = self:node(id).load + 1 end
  if not previous then return end
  self:node(previous).load = self:node(previous).load - 1
  self:serve_line(previous)
end

-- Nodes with equal load take turns, so that runs are spread even if they never coincide.
local function is_better(node, other)
  if node.load ~= other.load then return node.load < other.load end
  return node.last_choice < other.last_choice
end

-- Occupies a slot on one of the candidates, of which there must be at least one, and returns that node.
-- Otherwise returns nil, and the job is notified when it should call this method again.
function Placement:reserve(job, candidates)
  for _, id in ipairs(candidates) do
    if self.is_granted[job] and self.occupied[job] == id then
      self.is_granted[job] = nil
      return id
    end
  end
  self:occupy(job, nil)
  local best = candidates[1]
  for _, id in ipairs(candidates) do
    if is_better(self:node(id), self:node(best)) then best = id end
  end
  if self:node(best).load >= self.capacity then
    for _, id in ipairs(candidates) do join_line(self:node(id), job) end
    return nil
  end
  self.choices = self.choices + 1
  self:node(best).last_choice = self.choices
  self:occupy(job, best)
  return best
end

return placement
