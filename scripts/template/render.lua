-- Renders templates on a node. All templates of a service see the cluster at the same revision.
local mk = require "moonkeeper"
local failure = require "template.failure"
local language = require "template.language"
local view = require "template.view"

local job = mk.unstable.job

local PRESENCE_MS = 3000 -- longest wait for the leader to report which members are online

local render = {}

local function check_read(result, err)
  failure.check_request("read the cluster's state", err)
  return result
end

-- A node that has just started considers all members offline, until the leader reports on each of
-- them.
local is_reported = {}
local reported = mk.task.event()
for _, event in ipairs { "node_online", "node_offline" } do
  mk.on(event, function(ev)
    is_reported[ev.id] = true
    reported:set()
  end)
end

local function is_presence_known()
  for _, member in ipairs(mk.cluster.members()) do
    if not is_reported[member.id] then
      return false
    end
  end
  return true
end

--- Returns a view of the cluster's current state. Raises an error without a quorum, so a node never
--- renders the state from before its restart.
---@return template.Cluster
function render.read_cluster()
  if not is_presence_known() then
    check_read(mk.raft.barrier()) -- PRESENCE_MS must not elapse while there is no leader to report.
    reported:wait_until(is_presence_known, PRESENCE_MS)
  end
  local at = { revision = check_read(mk.raft.barrier()), read = "local" }
  return {
    leader = check_read(mk.raft.wait_leader(0)),
    members = mk.cluster.members(),
    node = mk.info().id,
    list = function(prefix)
      return check_read(mk.kv.list(prefix, at))
    end,
    read_control = function(name)
      return job.read_control(check_read(mk.kv.get(job.control_key("node", name), at)))
    end,
    json = mk.json,
  }
end

--- Returns the rendering, or nil and a message. Raises an error if it cannot read the cluster's
--- state.
function render.text(spec, cluster)
  local variables = view.read(spec, cluster)
  mk.task.checkpoint() -- The template gets a whole CPU time budget.
  local text, err = language.compile(spec.template)(variables)
  if not text then
    return nil, "the template failed: " .. mk.unstable.config.redact("template", err)
  end
  return text
end

return render
