-- Makes `moonkeeper drain` wait until the workers that this node has stopped are working elsewhere. That
-- another node owns a worker is not enough, because its program may fail there.
local mk = require "moonkeeper"
local orders = require "worker.orders"

local STABLE_MS = 2000 -- time for which the next process must run
local NOTICE_MS = 1000 -- time by which a transfer can precede this app's view of the drain

local handover = {}

local me = mk.info().id
local pending = {} -- by worker name: { stopped_ms }, and { pid, since_ms } of the next process

-- Notes that a working process is being stopped.
function handover.begin(name) pending[name] = { stopped_ms = mk.time.now_ms() } end

function handover.forget(name) pending[name] = nil end

-- Returns why the worker does not count as moved, or nil.
local function find_obstacle(name, record, successor)
  if record.reason and record.node ~= me then
    return ("has failed on %s: %s; to drain anyway, run moonkeeper workers stop %s")
      :format(record.node, record.reason, name)
  end
  if record.node == me or not record.pid then return "is not running on another node yet" end
  if successor.pid ~= record.pid then successor.pid, successor.since_ms = record.pid, mk.time.now_ms() end
  if mk.time.now_ms() - successor.since_ms < STABLE_MS then
    return ("must keep running on %s for %d s"):format(record.node, STABLE_MS // 1000)
  end
end

local function list_reasons(prefix)
  if next(pending) == nil then return {} end
  local reasons = {}
  for _, item in ipairs(assert(mk.kv.list(prefix, { read = "local" }))) do
    local name = item.key:sub(#prefix + 1)
    if pending[name] and type(item.value) == "table" and not orders.is_stopped(name) then
      local obstacle = find_obstacle(name, item.value, pending[name])
      if obstacle then reasons[#reasons + 1] = ("worker %s %s"):format(name, obstacle) end
    end
  end
  return reasons
end

function handover.start(prefix)
  local was_draining = false
  mk.job.watch_nodes(function()
    for name, entry in pairs(was_draining and {} or pending) do
      if mk.time.now_ms() - entry.stopped_ms > NOTICE_MS then pending[name] = nil end
    end
    was_draining = mk.job.is_draining()
  end)
  mk.job.on_drain(function() return list_reasons(prefix .. "/workers/") end)
end

return handover
