-- Finds the jobs that depend on this node. Another node can take over a job only if it runs this script and
-- has the job in its own configuration, so the other nodes are asked.
local mk = require "moonkeeper"
local controls = require "cron.controls"

local CALL_MS = 1000
local CACHE_MS = 1000
local NAMES_PER_CALL = 500

local successors = {}

local topic, configured
local cached -- { names, until_ms }

-- Returns the set of the named jobs that this node could run.
local function answer(names)
  local accepted = {}
  for _, name in ipairs(names) do
    if configured[name] and mk.job.is_eligible(configured[name]) then accepted[name] = true end
  end
  return accepted
end

-- Returns the names of the jobs that a node does not accept.
local function ask(node, names)
  local rest = {}
  for first = 1, #names, NAMES_PER_CALL do
    local batch = table.move(names, first, first + NAMES_PER_CALL - 1, 1, {})
    local accepted = mk.cluster.call(node, topic, batch, CALL_MS)
    if not accepted then return names end
    for _, name in ipairs(batch) do
      if not accepted[name] then rest[#rest + 1] = name end
    end
  end
  return rest
end

local function survey()
  local names = {}
  for name, options in pairs(configured) do
    if mk.job.allows(options) then names[#names + 1] = name end
  end
  table.sort(names)
  for _, member in ipairs(mk.cluster.members()) do
    -- A member may not have seen its own drain yet.
    if member.online and not mk.job.is_draining(member.id) then names = ask(member.id, names) end
  end
  return names
end

-- Returns the sorted names of the jobs that may run on this draining node and on no other, except for paused
-- jobs.
function successors.find_stranded()
  while not cached or mk.time.now_ms() >= cached.until_ms do
    local entry = { until_ms = 0 }
    cached = entry -- A change to any node during the survey discards the entry.
    entry.names = survey()
    entry.until_ms = mk.time.now_ms() + CACHE_MS
  end
  local names = {}
  for _, name in ipairs(cached.names) do
    if not controls.paused_by(name) then names[#names + 1] = name end
  end
  return names
end

-- `jobs` maps the names of the jobs to their current options.
function successors.start(prefix, jobs)
  topic, configured = prefix .. ".successor", jobs
  mk.cluster.handle(topic, answer)
  mk.job.watch_nodes(function() cached = nil end)
end

return successors
