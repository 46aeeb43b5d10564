-- Finds the stranded runs of a queue, which are the ready runs that every node refuses. A node
-- sends classes to the queue's topic on another node, which replies with the classes that it
-- refuses.
-- README.md defines the terms.
local cluster = require "moonkeeper.api.cluster"
local core = require "moonkeeper.core"
local health = require "moonkeeper.api.health"
local nodes = require "moonkeeper.api.cluster.nodes"

local CALL_MS = 1000 -- time limit for asking another node
local CLASSES_PER_CALL = 200

local refusals = {}

-- Returns the classes that this node does not accept. A stale node, such as one with a hung disk,
-- refuses all of them, because it does not see new runs although it is online.
local function list_refused(queue, classes)
  local refused = core.array {}
  if not classes[1] then
    return refused
  end
  local status = health.status()
  local is_stale = status and status.is_stale
  for _, class in ipairs(classes) do
    if is_stale or not queue.executor:accepts(class) then
      refused[#refused + 1] = class
    end
  end
  return refused
end

-- Returns the classes that another node does not accept. A node that does not reply accepts none.
local function fetch_refused(queue, node, classes)
  local refused = {}
  for first = 1, #classes, CLASSES_PER_CALL do
    local batch = table.move(classes, first, first + CLASSES_PER_CALL - 1, 1, {})
    local reply = cluster.call(node, queue.topic, batch, CALL_MS) or batch
    table.move(reply, 1, #reply, #refused + 1, refused)
  end
  return refused
end

--- Returns the classes that all nodes refuse.
--- Only a node itself knows whether it runs the app and has a kind in its settings, so the nodes
--- are asked.
function refusals.find_stranded(queue, classes)
  classes = list_refused(queue, classes)
  for _, member in ipairs(cluster.members()) do
    -- A draining member is not asked, because it may not have seen its own drain yet.
    if member.online and not member.is_self and not nodes.is_draining(member.id) then
      classes = fetch_refused(queue, member.id, classes)
    end
  end
  return classes
end

--- Returns { kind, placement, count, waits_for } for each class of ready runs.
function refusals.list_ready(queue)
  local classes = {}
  for page in queue.store:pages("poll", { limit = CLASSES_PER_CALL, all = true }) do
    for _, class in ipairs(page.classes) do
      classes[#classes + 1] = {
        kind = class.kind,
        placement = class.placement,
        count = class.count,
        waits_for = class.waits_for,
      }
    end
  end
  return classes
end

--- Answers the questions of the other nodes from now on.
function refusals.serve(queue)
  cluster.handle(queue.topic, function(classes)
    return list_refused(queue, classes)
  end)
end

return refusals
