-- Delivers the result of an attempt to the key PREFIX/results/JOB/LEASE, from which the leader records it.
-- Results that are undelivered at the end of a shutdown are delivered after the next start.
local mk = require "moonkeeper"
local unrecorded = require "moonkeeper.job.unrecorded"

local TIMEOUT_MS = 1000 -- time limit for one write
local RESEND_MS = 250

local results = { TIMEOUT_MS = TIMEOUT_MS }

local topic -- on which other nodes send results for the leader to store
local path
local unsent = {} -- results by key

-- Stores a result, omitting the output if it is too large to store. Returns true, or nil and an error.
local function store(key, result)
  local done, err = mk.kv.set(key, result, { timeout_ms = TIMEOUT_MS })
  if err and (err.code == "quota_exceeded" or err.code == "too_large") then
    result.output = result.output and "(output not stored: " .. err.code .. ")"
    done, err = mk.kv.set(key, result, { timeout_ms = TIMEOUT_MS, reserve = true })
  end
  return done and true, err
end

-- A node with a full or hung disk cannot complete a write. If the leader did not store the result on its
-- behalf, the node would keep the lease of a finished run, and the job would never run again.
local function store_on_leader(key, result)
  local leader = mk.raft.status().leader_id
  return leader and leader ~= mk.info().id
    and mk.cluster.call(leader, topic, { key = key, result = result }, 2 * TIMEOUT_MS)
end

-- Makes one attempt to deliver a result. Returns false if a retry is worthwhile.
function results.try_deliver(key, result)
  unsent[key] = result
  local done, err = store(key, result)
  if err and err.code == "shutdown" then return true end
  if not done and not store_on_leader(key, result) then return false end
  unsent[key] = nil
  return true
end

-- Saves the results that have not been delivered. Must be called at the end of a graceful shutdown.
function results.save()
  if next(unsent) then unrecorded.save(path, unsent) end
end

local function deliver_saved()
  local saved = unrecorded.load(path)
  if not next(saved) then return end
  -- A shutdown can overwrite the file at any time.
  for key, result in pairs(saved) do unsent[key] = result end
  for key, result in pairs(saved) do
    while not results.try_deliver(key, result) do mk.task.sleep(RESEND_MS) end
  end
  if not next(unsent) then unrecorded.save(path, {}) end
end

function results.start(prefix)
  topic, path = prefix .. ".result", ("%s.results"):format(mk.info().app)
  local results_prefix = prefix .. "/results/"
  mk.cluster.handle(topic, function(request)
    if request.key:sub(1, #results_prefix) == results_prefix then
      return (store(request.key, request.result))
    end
  end)
  mk.task.spawn(deliver_saved)
end

return results
