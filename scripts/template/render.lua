-- Renders templates on a node. All templates of a service see the cluster at the same revision.
local mk = require "moonkeeper"
local failure = require "template.failure"
local language = require "template.language"
local view = require "template.view"

local job = mk.unstable.job

local PRESENCE_MS = 3000 -- longest wait for the leader to report which members are online
local PAGE_KEYS = 5000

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

---@return template.Range
local function read_range(prefix, revision)
  local opts = { revision = revision, read = "local", limit = PAGE_KEYS }
  local range
  repeat
    local items, err, page = mk.kv.list(prefix, opts)
    range = view.add_records(range, check_read(items, err))
    opts.after = range.keys[#range.keys]
  until not page.more
  return range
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
  local ranges = {} -- The templates of a service often read the same prefixes.
  return {
    leader = check_read(mk.raft.wait_leader(0)),
    members = mk.cluster.members(),
    node = mk.info().id,
    read_range = function(prefix)
      ranges[prefix] = ranges[prefix] or read_range(prefix, at.revision)
      return ranges[prefix]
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
