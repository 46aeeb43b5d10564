-- Translates this node's hook events into history records, and implements the RPC method "events".
--
-- An event that several nodes observe gets an ID that all of them derive alike, so that the journal
-- keeps one record of it. journal.lua describes the fields. The records about leaders get their
-- messages in timeline.lua. store.lua keeps and distributes the records.
local controls = require "moonkeeper.api.cluster.controls"
local core = require "moonkeeper.core"
local exits = require "moonkeeper.apps.history.exits"
local follow = require "moonkeeper.api.kv.follow"
local host = require "moonkeeper.apps.host"
local lapse = require "moonkeeper.apps.history.lapse"
local operators = require "moonkeeper.apps.history.operators"
local problems = require "moonkeeper.apps.history.problems"
local store = require "moonkeeper.apps.history.store"
local timeline = require "moonkeeper.apps.history.timeline"
local transfer = require "moonkeeper.apps.leadership.transfer"

local NODE = core.info().id

local MEMBER_CHANGES = {
  member_added = "%s was added to the cluster",
  member_promoted = "%s was promoted to voter",
  member_removed = "%s was removed from the cluster",
}

-- ---- leadership ---------------------------------------------------------------------------------

-- The latest term in which each node was elected leader. When a leader is lost, the node's own term
-- may already be higher.
local elected_terms = {}

local first_term -- The first term in which this process has seen a leader.
-- True during a shutdown. Otherwise nil, so that records omit the field `stopped`.
local is_stopping

-- Records that this process exists, or that it is shutting down. From these records, the timeline
-- can tell whether a lost leader has crashed.
local function record_process()
  store.replace {
    id = ("first_term/%d/%s"):format(first_term, NODE),
    source = "leader",
    kind = "first_term",
    subject = NODE,
    term = first_term,
    stopped = is_stopping,
    message = "",
  }
end

-- The leader_timeout record for the latest leader that has fallen silent, until a leader is found.
local pending_timeout

-- A timeout may mean that this node was cut off. It counts only if that leader's term has ended.
local function settle_timeout(election)
  local timeout = pending_timeout
  pending_timeout = nil
  if timeout and timeout.term < election.term then
    timeout.waited_ms = election.time_ms - timeout.time_ms
    store.record(timeout)
  end
end

local function on_leader_elected(ev)
  if not first_term then
    first_term = ev.term
    core.spawn_shared(function()
      store.wait_loaded() -- This node's previous process may have recorded the same first term.
      record_process()
    end)
  end
  elected_terms[ev.leader_id] = ev.term
  settle_timeout(ev)
  store.record {
    id = "leader/" .. ev.term,
    source = "leader",
    kind = "leader_elected",
    time_ms = ev.time_ms,
    subject = ev.leader_id,
    term = ev.term,
    message = "",
  }
  store.share() -- This node may have just joined or reconnected to the cluster.
end

-- Records the end of a leadership. `cause` is one of the CAUSES of timeline.lua. `reason` comes
-- from the step_down event, so there is one only if this node has stepped down itself.
local function record_loss(ev, leader, cause, reason)
  local term = elected_terms[leader]
  if not term then
    return
  end
  local record = {
    id = ("leader/%d/%s"):format(term, reason and "step_down" or "exit"),
    source = "leader",
    kind = "leader_lost",
    time_ms = ev.time_ms,
    subject = leader,
    term = term,
    cause = cause,
    reason = reason,
    message = "",
  }
  -- If this node has handed over because work or an app has failed, its transfer.Order names that
  -- work.
  local order = transfer.find_order(term)
  if cause == "transfer" and order and order.work then
    record.work = order.work
    record.message = order.reason
  end
  store.record(record)
end

-- Returns the latest first_term record of each node.
local function index_latest_processes()
  local processes = {}
  local records = store.journal:list()
  for _, record in ipairs(records) do
    if record.source == "leader" and record.kind == "first_term" then
      local latest = processes[record.subject]
      local latest_term = latest and latest.term or 0
      if record.term > latest_term then
        processes[record.subject] = record
      end
    end
  end
  return processes
end

-- Returns true if the voters that have not been shut down are too few for a quorum.
local function is_quorum_shut_down()
  local processes = index_latest_processes()
  local voters = 0
  local remaining = 0
  for _, member in ipairs(core.members()) do
    if member.voter then
      voters = voters + 1
      local process = processes[member.id]
      local is_stopped = not member.is_self and process and process.stopped
      if not is_stopped then
        remaining = remaining + 1
      end
    end
  end
  return remaining <= voters // 2
end

local function on_step_down(ev)
  if ev.cause == "start" or ev.cause == "shutdown" then
    return -- These have their own records.
  end
  local cause = ev.cause
  if cause == "network" and is_quorum_shut_down() then
    cause = "shutdown"
  end
  record_loss(ev, NODE, cause, ev.reason)
end

local function on_leader_lost(ev)
  local term = elected_terms[ev.last_leader_id]
  if ev.reason == "exit_proof" then
    record_loss(ev, ev.last_leader_id, "crash")
  elseif ev.reason == "timeout" and term then
    pending_timeout = {
      id = ("leader/%d/timeout/%s"):format(term, NODE),
      source = "leader",
      kind = "leader_timeout",
      time_ms = ev.time_ms,
      subject = ev.last_leader_id,
      term = term,
      message = "",
    }
  end
end

local function on_leader_lapse(ev)
  local record = {
    source = "node",
    kind = "leader_work_stopped",
    time_ms = ev.time_ms,
    subject = NODE,
    message = NODE .. " stopped its leader-only work",
  }
  lapse.explain_leader(record, ev.expired_ms)
  store.record(record)
end

-- ---- members and local apps ---------------------------------------------------------------------

local function on_member_change(ev)
  store.record {
    id = ("%s/%d/%s"):format(ev.name, ev.index, ev.id),
    source = "member",
    kind = ev.name,
    time_ms = ev.time_ms,
    subject = ev.id,
    message = MEMBER_CHANGES[ev.name]:format(ev.id),
  }
  store.share() -- The record may already be known, but the new member still needs the journal.
end

-- A snapshot can add members without a member_added event.
local function on_snapshot(ev)
  if ev.kind == "installed" then
    store.share()
  end
end

-- Records that a local app has changed. deployments.lua records the changes of deployed apps.
local function record_local_change(ev, kind, template)
  local app = host.app(ev.app)
  if not app or app.kind == "deployed" or app.state == "failed" then
    return
  end
  store.record {
    source = "deployment",
    kind = kind,
    time_ms = ev.time_ms,
    app = ev.app,
    message = template:format(ev.app),
  }
end

local function on_reload(ev)
  record_local_change(ev, "app_reloaded", "the local app %s was loaded")
end

-- An app that applies its new configuration in place is not reloaded.
local function on_config_change(ev)
  record_local_change(ev, "app_reconfigured", "the configuration of the local app %s was changed")
end

-- ---- submitted records, start and shutdown ------------------------------------------------------

local is_flush_queued = false

-- Receives the records of api/history/submit.lua, and its own requests { is_flush = true }.
--
-- A record that arrives during a shutdown may have missed the flush of on_shutdown(), so it needs
-- another. The node waits for this hook. The request goes to the end of the hook's queue, so that
-- one flush covers a burst of records.
local function on_submitted(ev)
  if ev.payload.is_flush then
    is_flush_queued = false
    return store.flush()
  end
  if is_stopping and not is_flush_queued then
    is_flush_queued = true
    core.emit("moonkeeper.history", { is_flush = true })
  end
  local record = ev.payload
  record.time_ms = record.time_ms or ev.time_ms
  if record.lapse then
    lapse.explain(record, record.lapse)
    record.lapse = nil
  end
  store.record(record)
end

local function record_node_event(kind, message, time_ms)
  store.record { source = "node", kind = kind, subject = NODE, message = message, time_ms = time_ms }
end

local function record_start()
  local started_ms = core.wall_ms() - core.info().uptime_ms
  store.wait_loaded() -- Earlier records are needed to detect repeated restarts.
  local message = ("%s started (version %s)"):format(NODE, core.info().version)
  record_node_event("node_started", message, started_ms)
  exits.record_previous(started_ms)
end

local function on_shutdown()
  is_stopping = true
  -- A stalled disk must not keep the records from being sent.
  core.spawn_shared(exits.mark_shutdown)
  if first_term then
    record_process()
  end
  record_node_event("node_stopped", NODE .. " was shut down")
  store.flush()
end

-- ---- queries ------------------------------------------------------------------------------------

local cached = {} -- the last result of get_timeline()

-- Returns { node, version, events }. The version changes whenever the journal does.
local function get_timeline()
  local version = ("%s/%d"):format(store.INCARNATION, store.journal.revision)
  if cached.version ~= version then
    local records = store.journal:list()
    cached = { node = NODE, version = version, events = timeline.build(records) }
  end
  return cached
end

-- Implements the RPC method "events". The reply omits the events if the caller already has their
-- version.
local function get_events(params)
  local result = core.call_atomic(get_timeline)
  local known_version = params[2] -- params[1] is the ID of the addressed member.
  if known_version == result.version then
    return { node = NODE, version = result.version }
  end
  return result
end

store.start()
core.spawn_work(problems.run)
core.spawn_work(follow, controls.PREFIX, operators.on_control)
core.handle(host.INSPECT_PREFIX .. "events", get_events)
for event, fn in pairs {
  leader_elected = on_leader_elected,
  leader_lost = on_leader_lost,
  step_down = on_step_down,
  member_added = on_member_change,
  member_promoted = on_member_change,
  member_removed = on_member_change,
  health_change = problems.on_change,
  reload = on_reload,
  config_change = on_config_change,
  snapshot = on_snapshot,
  shutdown = on_shutdown,
  ["moonkeeper.history"] = on_submitted,
  ["moonkeeper.audit"] = operators.on_audit,
  ["moonkeeper.leader_lapse"] = on_leader_lapse,
} do
  core.on(event, fn, { name = "history" })
end
core.spawn_work(record_start)
