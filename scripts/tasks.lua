-- tasks: a task queue that distributes work to nodes with free slots. See scripts/README.md for
-- settings, keys and guarantees.
--
-- The entire state of a task is stored in the key tasks/task/ID:
--
--   queued -> assigned -> running -> done, failed, canceled (or queued after a move or retry)
--
-- This file declares the settings, advertises the node's capacity, and watches the keys.
--
--   tasks.controller   assigns tasks; runs on the leader
--   tasks.plan         scheduling policy
--   tasks.runner       runs the tasks assigned to this node
--   tasks.attempt      executes one attempt
--   tasks.record       validates, caches and writes task records
--   tasks.kinds        task kinds and node labels
--   tasks.monitor      health problems and metrics
local mk = require "moonkeeper"
local run_controller = require "tasks.controller"
local kinds = require "tasks.kinds"
local monitor = require "tasks.monitor"
local record = require "tasks.record"
local runner = require "tasks.runner"
local tables = require "tasks.tables"

local settings = mk.config.declare {
  prefix = { type = "string", min = 1, default = "tasks", check = function(prefix)
    -- Anyone who can write these keys can run programs. Nodes use the "tasks" prefix to determine which keys
    -- to protect.
    if prefix:sub(1, 5) ~= "tasks" then return 'must begin with "tasks"' end
  end },
  slots = { type = "integer", min = 1, default = 4 },
  nodes = { type = "table", default = {}, values = { type = "table", fields = {
    slots = { type = "integer", min = 0 },
    labels = { type = "table", default = {}, items = { type = "string" } },
  } } },
  kinds = { type = "table", default = {}, values = kinds.rule },
  handlers_dir = { type = "string" },
  retry_ms = { type = "integer", min = 0, default = 1000 },
  move_after_ms = { type = "integer", min = 0, default = 10000 },
  rebalance_ms = { type = "integer", min = 100, default = 30000 },
  lock_ms = { type = "integer", min = 500, default = 10000 },
  stop_ms = { type = "integer", min = 0, default = 5000 },
  history = { type = "integer", min = 0, max = 10000, default = 1000 },
}
kinds.load(settings)

local RETRY_MS = 500
local me = mk.info().id
local task_prefix, node_prefix = settings.prefix .. "/task/", settings.prefix .. "/node/"

-- This node's view of the cluster.
local view = {
  store = record.new_store(task_prefix, settings.kinds),
  offers = {},     -- by node: { slots, labels, kinds }
  offline_since = {}, -- for each node, the time when it was reported offline or last answered a probe
  stale = {},      -- set of the online nodes that the controller treats as offline
  probe_topic = settings.prefix .. ".probe",
  changed = mk.task.event(),
}
local local_runner = runner.new(settings, view.store)

mk.while_leader("tasks", function(lead)
  mk.raft.barrier()
  lead:on("member_removed", function(ev)
    mk.kv.delete(node_prefix .. ev.id, { fence = lead.token })
  end)
  mk.log.info("tasks: controller started", { token = lead.token })
  run_controller(lead, settings, view)
end)

mk.cluster.handle(view.probe_topic, function()
  return { is_leader = mk.raft.is_leader(), is_stale = assert(mk.health.status()).is_stale }
end)
monitor.start(settings, view)

mk.on("node_offline", function(ev)
  view.offline_since[ev.id], view.stale[ev.id] = mk.time.now_ms(), nil
  view.changed:set()
end, { replay = true })

mk.on("node_online", function(ev)
  view.offline_since[ev.id], view.stale[ev.id] = nil, nil
  view.changed:set()
end, { replay = true })

-- On graceful shutdown, stop accepting tasks and requeue the running ones.
mk.on("shutdown", function()
  local_runner:close()
  if view.offers[me] then
    mk.kv.set(node_prefix .. me, tables.with(view.offers[me], { slots = 0 }),
      { timeout_ms = 1000, reserve = true })
  end
  local_runner:requeue_all()
end, { timeout_ms = settings.stop_ms + 2000 })

-- Publishes this node's slots, labels and kinds, retrying until shutdown.
local function announce()
  local node = settings.nodes[me] or {}
  local offer = {
    slots = node.slots or settings.slots,
    labels = mk.array(node.labels or {}),
    kinds = mk.array(tables.sorted_keys(settings.kinds)),
  }
  local current = view.offers[me]
  if current and mk.json.encode(current) == mk.json.encode(offer) then return end
  while not local_runner.stopping and not mk.kv.set(node_prefix .. me, offer, { reserve = true }) do
    mk.task.sleep(RETRY_MS)
  end
end

-- Republishes this node's capacity offer if the key is overwritten, either manually or by a delayed write
-- that was issued before a restart.
local offer_changed = mk.task.event()

local function announce_loop()
  while true do
    offer_changed:clear()
    announce()
    offer_changed:wait()
  end
end

local function apply_event(ev)
  local prefix, id = ev.key:match "^(.*/)([^/]*)$"
  if prefix == node_prefix then
    view.offers[id] = ev.type == "set" and record.is_offer(ev.value) and ev.value or nil
    if id == me then offer_changed:set() end
  elseif prefix ~= task_prefix then
    return
  elseif ev.type == "set" then
    view.store:cache(id, ev.value, ev.version)
  else
    view.store:evict(id, ev.index)
  end
  if view.store.by_id[id] then local_runner:on_change(id) end
  view.changed:set()
end

local function reset_view()
  view.store:clear()
  view.offers = {}
end

local announcer

local function follow()
  for ev in mk.kv.watch(settings.prefix .. "/", { initial = true }) do
    if ev.type == "synced" then
      if not announcer then announcer = mk.task.spawn(announce_loop) end
      offer_changed:set()
    elseif ev.type == "gap" then
      reset_view()
    else
      apply_event(ev)
    end
  end
end

mk.task.spawn(function()
  while true do
    local closed, err = pcall(follow)
    if closed then return end
    mk.task.sleep(RETRY_MS) -- raises if this task was canceled
    mk.log.error("tasks: restarting a failed watch", { err = tostring(err) })
    reset_view()
  end
end)
