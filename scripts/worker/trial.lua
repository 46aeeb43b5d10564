-- Extends the trial of a deployment until every worker has had a whole trial period in which to fail. A
-- worker can start late, for example because the lease of a failed node has yet to expire.
local mk = require "moonkeeper"
local orders = require "worker.orders"
local placement = require "worker.placement"

local CALL_MS, RECHECK_MS = 1000, 1000
local START_MS = 120000 -- time for a worker to start, in addition to a grace period and a lease

local trial = {}

local topic
local entries = {} -- by worker name: { worker }, and `tried_ms` once this node has tried these settings
local waiting -- { version, since_ms, reason, checked_ms } of the trial that is being extended

function trial.add(worker) entries[worker.name] = { worker = worker } end

function trial.remove(name) entries[name] = nil end

-- Notes that this node has tried to start the worker, or has suspended it.
function trial.note_attempt(name)
  local entry = entries[name]
  if entry and not entry.tried_ms then entry.tried_ms = mk.time.now_ms() end
end

local function answer()
  local ages = {}
  for name, entry in pairs(entries) do ages[name] = entry.tried_ms and mk.time.now_ms() - entry.tried_ms end
  return { version = mk.info().app_version, ages = ages }
end

-- Returns the time since the first attempt under a version by worker name, and the IDs of the online nodes
-- that may be running that version.
local function survey(version)
  local ages, nodes, candidates = {}, {}, {}
  for _, member in ipairs(mk.cluster.members()) do
    if member.online then nodes[#nodes + 1] = member.id end
  end
  mk.task.map(nodes, math.max(1, #nodes), function(node)
    local reply, err = mk.cluster.call(node, topic, nil, CALL_MS)
    if reply and reply.version ~= version or err and err.code == "not_found" then return end
    candidates[#candidates + 1] = node
    if not reply then return end
    for name, age_ms in pairs(reply.ages) do ages[name] = math.max(ages[name] or 0, age_ms) end
  end)
  return ages, candidates
end

local function can_start(worker, nodes)
  if orders.is_stopped(worker.name) then return false end
  for _, node in ipairs(nodes) do
    if placement.can_own(worker, node) then return true end
  end
  return false
end

-- A transfer waits for the slowest worker, and a lease lasts less than three times lease_ms.
local function start_limit_ms()
  local longest_ms = 0
  for _, entry in pairs(entries) do
    longest_ms = math.max(longest_ms, entry.worker.stop_ms + 3 * entry.worker.lease_ms)
  end
  return START_MS + longest_ms
end

local function list_workers()
  local workers = {}
  for _, entry in pairs(entries) do
    if entry.worker.fails_trial then workers[#workers + 1] = entry.worker end
  end
  table.sort(workers, function(a, b) return a.name < b.name end)
  return workers
end

-- Returns why the version cannot be accepted yet, or nil.
local function find_reason(current)
  local ages, nodes = survey(current.version)
  local reason
  for _, worker in ipairs(list_workers()) do
    local age_ms = ages[worker.name]
    if not age_ms and can_start(worker, nodes) then
      if mk.time.now_ms() - waiting.since_ms > start_limit_ms() then
        current:fail(("worker %s has not started; see moonkeeper status, or set fails_trial = false to "
          .. "deploy anyway"):format(worker.name))
      end
      return ("worker %s has not started yet"):format(worker.name)
    elseif age_ms and age_ms < current.period_ms then
      reason = reason or ("worker %s has started late"):format(worker.name)
    end
  end
  return reason
end

local function check(current)
  if current.period_ms == 0 then return nil end
  if not waiting or waiting.version ~= current.version then
    waiting = { version = current.version, since_ms = mk.time.now_ms() }
  end
  if not waiting.reason or mk.time.now_ms() - waiting.checked_ms >= RECHECK_MS then
    waiting.reason, waiting.checked_ms = find_reason(current), mk.time.now_ms()
  end
  return waiting.reason
end

function trial.start(prefix)
  topic = prefix .. ".trial"
  mk.cluster.handle(topic, answer)
  mk.health.on_trial_end(check)
end

return trial
