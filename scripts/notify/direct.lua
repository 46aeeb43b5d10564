-- Sends the messages that cannot wait for the log: this node's loss of the quorum, and its *urgent*
-- problems, which are critical and can stop the log, as a full disk can.
--
-- The node tries to deliver such a message for as long as it is true. Then the leader takes over:
-- it sends the message if the node could not, and later the recovery. Until the leader has taken
-- over, a *note* on the local disk tells the next process of this node that the receiver may be
-- waiting for a recovery.
local mk = require "moonkeeper"
local events = require "notify.events"
local incidents = require "notify.incidents"
local problems = require "notify.problems"
local receiver = require "notify.receiver"

local NO_TOKEN = 0 -- the fencing token of an event that is sent directly
local NOTE_MS = 1000 -- time for which a message waits for its note
local CHANGES_MAX = 100
local HOOK = { name = "notify" }
local UNRESOLVED <const> = false

local direct = {}

-- Returns the directory of the notes. It is named after the prefix of the outbox instead of the
-- app, so an app with a new name finds them.
local function find_notes(settings)
  return ("notify-%s.unresolved"):format(settings.prefix:gsub("[^%w_-]", "_"))
end

-- The disk may be the problem, so the message is sent even without a note. The file calls of an app
-- run in order, so a write that has timed out still precedes a later removal.
local function write_note(path, event)
  local _ = mk.task.with_timeout(NOTE_MS, mk.fs.write, path, mk.msgpack.encode(event))
end

-- Returns the event in a note, or nil.
local function read_note(path)
  local event = mk.msgpack.decode(mk.fs.read(path) or "")
  if type(event) ~= "table" or type(event.details) ~= "table" then
    return nil
  end
  return event
end

local function remove_note(path)
  local _ = mk.task.with_timeout(NOTE_MS, mk.fs.remove, path)
end

-- Returns send(event, ended), which delivers at most one event per window_ms. It returns true once
-- the receiver has accepted the event, and false after a permanent rejection or when the task event
-- `ended` is set.
local function new_sender(settings)
  local next_ms = 0
  return function(event, ended)
    local wait_ms = math.max(0, next_ms - mk.time.now_ms())
    local failures = 0
    while not ended:wait(wait_ms) do
      local accepted, reason, after_ms, is_permanent = receiver.send(settings, event, NO_TOKEN)
      if accepted then
        next_ms = mk.time.now_ms() + settings.window_ms
      end
      if accepted or is_permanent then
        return accepted
      end
      failures = failures + 1
      local pause_ms =
        mk.unstable.job.backoff_ms(settings.retry_ms, settings.retry_max_ms, failures)
      wait_ms = math.max(pause_ms, after_ms or 0)
      mk.log.warn(
        "notify: delivery failed",
        { id = event.id, reason = reason, retry_in_ms = wait_ms }
      )
    end
    return false
  end
end

---@class notify.QuorumChange A loss or a recovery of the quorum.
---@field event notify.Event
---@field ended mk.TaskEvent? Only a loss has this. It is set when the quorum returns.
---@field is_reported boolean? True for a loss that this app has queued for delivery.
---@field loss notify.QuorumChange? For a recovery, the loss that it ends, if this app has seen it.

--- Reports quorum_lost and, if wanted, quorum_regained. One task handles both, which keeps them in
--- order.
---@param enqueue fun(event: notify.Event, on_recorded: function?) Adds an event to the outbox.
function direct.report_quorum(settings, enqueue, wants_recovery)
  local send = new_sender(settings)
  local note = find_notes(settings) .. "/quorum"
  local changes = mk.task.channel(CHANGES_MAX)
  local loss ---@type notify.QuorumChange? the latest loss

  -- The outbox gets the event in any case. If it has been accepted here, the leader does not send
  -- it again.
  local function report_loss(change)
    write_note(note, change.event)
    if send(change.event, change.ended) then
      change.event.state = "accepted"
      change.event.finished_ms = mk.time.wall_ms()
      write_note(note, change.event)
    end
    enqueue(change.event)
  end

  -- A predecessor's request to record its loss may still be on its way, and must not take effect
  -- after the recovery. It has none once the loss is in the outbox.
  local function enqueue_noted_loss()
    local noted = mk.task.with_timeout(NOTE_MS, read_note, note)
    if noted then
      enqueue(noted)
    end
  end

  local function report_recovery(change)
    local function end_loss()
      if loss == change.loss then -- Otherwise, the note belongs to a later loss.
        remove_note(note)
      end
    end
    if wants_recovery then
      if not (change.loss and change.loss.is_reported) then
        enqueue_noted_loss()
      end
      enqueue(change.event, end_loss)
    else
      end_loss()
    end
  end

  local function queue_loss(change)
    change.is_reported = true
    changes:send(change)
  end

  -- The app has started without a quorum. That is news unless a predecessor has delivered the loss.
  local function resume_loss(change)
    local noted = read_note(note)
    if noted then
      change.event = noted
    else
      change.ended:wait(math.max(0, problems.BOOT_MS - mk.info().uptime_ms))
    end
    if change.event.state == "pending" and not change.ended.is_set then
      queue_loss(change)
    end
  end

  mk.on("quorum_lost", function(ev)
    loss = { event = events.describe(ev), ended = mk.task.event() }
    if ev.replayed then
      mk.task.spawn_daemon(resume_loss, loss)
    else
      queue_loss(loss)
    end
  end, HOOK)
  mk.on("quorum_regained", function(ev)
    if loss then
      loss.ended:set()
    end
    local recovery = { event = events.describe(ev), loss = loss }
    local has_reported_loss = loss and loss.is_reported
    if has_reported_loss or not ev.replayed then
      changes:send(recovery)
      return
    end
    -- This is the app's first quorum. That is a recovery only if its predecessor has left a note.
    -- Another task looks for it, because a slow disk must not delay the hook for the next loss.
    mk.task.spawn_daemon(function()
      if mk.fs.stat(note) and loss == recovery.loss then
        changes:send(recovery)
      end
    end)
  end, HOOK)
  mk.task.spawn(function()
    while true do
      local change = changes:recv()
      local is_loss = change.ended ~= nil
      if is_loss then
        report_loss(change)
      else
        report_recovery(change)
      end
    end
  end)
end

--- Reports this node's urgent problems. They are one incident, so only the first of them is sent.
function direct.report_problems(settings)
  local send = new_sender(settings)
  local notes = find_notes(settings)
  local active = {} -- set of the codes of the urgent problems
  local ended -- a task event for the current incident, set when the last of them has finished
  local reports = {} -- by code, the task that owns its note

  -- Retries incidents.hand_over() until the leader has taken over, and then removes the note.
  local function hand_over(problem, unsent)
    while not incidents.hand_over(problem, unsent) do
      mk.task.sleep(settings.retry_ms)
    end
    remove_note(notes .. "/" .. problem.code)
  end

  local function report(event, incident_ended)
    write_note(notes .. "/" .. event.details.code, event)
    if send(event, incident_ended) then
      hand_over(event.details)
    else
      hand_over(event.details, event)
    end
  end

  mk.on("health_change", function(ev)
    if not problems.is_urgent(ev) then
      return
    end
    if ev.resolved then
      active[ev.code] = nil
      if ended and next(active) == nil then
        ended:set()
      end
      return
    end
    local is_first = next(active) == nil
    active[ev.code] = true
    if is_first then
      if reports[ev.code] then -- The task of an earlier incident would remove the new note.
        reports[ev.code]:cancel()
      end
      ended = mk.task.event()
      local event = events.describe_problem(ev, mk.info().id, UNRESOLVED)
      reports[ev.code] = mk.task.spawn_daemon(report, event, ended)
    end
  end, HOOK)

  -- The previous process may or may not have delivered these events. A repetition has the same ID.
  mk.task.spawn(function()
    for _, code in ipairs(mk.fs.list(notes) or {}) do
      local event = read_note(notes .. "/" .. code)
      if event and event.event == "health_change" and not reports[code] then
        reports[code] = mk.task.spawn_daemon(hand_over, event.details, event)
      end
    end
  end)
end

-- Returns true if the event reports the end of a condition that its node announces with direct
-- messages.
local function is_recovery(event)
  if event.event == "health_change" then
    return event.details.resolved and problems.is_urgent(event.details)
  end
  return event.event == "quorum_regained"
end

-- Returns the problems of a node, or false if they are unknown. A former member has none.
local function fetch_problems(id)
  for _, member in ipairs(mk.cluster.members()) do
    if member.id == id then
      local status = mk.unstable.cluster.status(id)
      return status and status.problems or false
    end
  end
  return {}
end

-- Returns true if a present problem of the node contradicts its recovery.
local function is_relapse(recovery, problem)
  if recovery.event == "health_change" then
    return problems.is_urgent(problem)
  end
  return problems.lacks_quorum(problem)
end

--- Returns a function that tells whether an event in the outbox must wait. A direct message can
--- overtake the outbox, so a recovery is delivered only while it is still true. The function asks
--- each node at most once.
---@return fun(event: notify.Event): boolean
function direct.new_recovery_check()
  local problems_of = {} -- by node ID, the result of fetch_problems()
  return function(event)
    if not is_recovery(event) then
      return false
    end
    local id = event.observed_by
    if problems_of[id] == nil then
      problems_of[id] = fetch_problems(id)
    end
    -- The node has not answered, so the recovery cannot be confirmed.
    if problems_of[id] == false then
      return true
    end
    for _, problem in ipairs(problems_of[id]) do
      if is_relapse(event, problem) then
        return true
      end
    end
    return false
  end
end

return direct
