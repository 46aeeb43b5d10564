-- Merges the history records from all nodes into one event list. journal.lua describes the
-- fields of a record.
--
-- Each election becomes one event, which also says why the previous leader was lost. Reports of the
-- same problem by several nodes become one event as well. Every other record is a separate event.
--
-- The records about leaders have a `term`, and name a node in `subject`. There are four kinds:
--
--   leader_elected   The node has won the term.
--   leader_lost      Its leadership has ended. There is a `reason` only if it has reported that
--                    itself.
--   leader_timeout   The author stopped hearing from it, and found the leader of a later term
--                    `waited_ms` afterward.
--   first_term       A process of the node has seen its first leader. `stopped` is set at its
--                    shutdown.
--
-- A first_term record proves that a leader of an earlier term has restarted, and does not appear
-- in the timeline. A follower cannot tell a dead leader from its own isolation, so it adds
-- leader_timeout only when it finds a later leader. If neither the leader nor its guardian has
-- reported the loss, leader_lost is derived from the record with the shortest `waited_ms`.
--
-- An event has the fields of a record, except that the list `nodes` replaces `node`, and
-- `ordinal`, `reason`, `token` and `holder` are absent. leader_elected names the former leader
-- in `previous`, and the reason for the change in `cause`. If reports were merged, `merged_ids`
-- lists the IDs of all but the first.
local core = require "moonkeeper.core"
local Journal = require "moonkeeper.apps.history.journal"

local BYTES_MAX = 250 * 1024 -- The event list must fit in one message between nodes.
-- The loss of a leader is listed as a separate event if no successor is elected within this time.
local FAILOVER_MS = 5000
-- Time window for merging different nodes' reports of the same problem.
local SAME_PROBLEM_MS = 30000

local CAUSES = {
  crash = "crashed",
  pause = "was paused",
  disk = "had a full, stalled or failed disk",
  network = "lost contact with a majority",
  transfer = "gave up leadership",
  shutdown = "lost its majority because other nodes were shut down",
  unknown = "was lost for an unknown reason",
}
local IS_PLANNED = { transfer = true, shutdown = true }

local timeline = {}

-- Returns a copy of a record without the internal fields, and with a list of `nodes` in place of
-- `node`.
local function to_event(record)
  local event = { nodes = core.array { record.node } }
  for name, value in pairs(record) do
    event[name] = value
  end
  event.node = nil
  event.ordinal = nil
  event.reason = nil
  event.token = nil
  event.holder = nil
  event.waited_ms = nil
  if record.source == "health" then
    event.term = nil
  end
  return event
end

-- ---- leadership ---------------------------------------------------------------------------------

-- Returns the records { elected, lost, timeout } for each term, in term order. A `term` below is
-- such a table. The cause that the leader itself reported takes precedence over an exit proof,
-- because an exit proof is also sent after a shutdown or a disk failure. Of several timeouts, the
-- shortest one counts, because the leader had a follower until then.
local function list_terms(records)
  local terms = {}
  local by_number = {}
  for _, record in ipairs(records) do
    if record.source == "leader" and record.kind == "leader_elected" then
      by_number[record.term] = { elected = record }
      terms[#terms + 1] = by_number[record.term]
    end
  end
  for _, record in ipairs(records) do
    local term = record.source == "leader" and by_number[record.term]
    if term and record.kind == "leader_lost" then
      local is_from_leader = record.reason ~= nil
      if is_from_leader or not term.lost then
        term.lost = record
      end
    elseif term and record.kind == "leader_timeout" then
      if not term.timeout or record.waited_ms < term.timeout.waited_ms then
        term.timeout = record
      end
    end
  end
  table.sort(terms, function(a, b)
    return a.elected.term < b.elected.term
  end)
  return terms
end

-- Returns a list of first_term records for each node. Each process of a node creates one such
-- record, with the first term in which it has seen a leader.
local function index_processes(records)
  local processes = {}
  for _, record in ipairs(records) do
    if record.source == "leader" and record.kind == "first_term" then
      processes[record.subject] = processes[record.subject] or {}
      table.insert(processes[record.subject], record)
    end
  end
  return processes
end

-- Returns the first_term record for the process that was the leader in a given term, and whether
-- that node has restarted since then. This function compares terms rather than timestamps, because
-- the nodes' clocks can differ.
local function find_process(elected, processes)
  local leading, has_restarted
  for _, process in ipairs(processes[elected.subject] or {}) do
    if process.term > elected.term then
      has_restarted = true
    elseif not leading or process.term > leading.term then
      leading = process
    end
  end
  return leading, has_restarted
end

-- Returns why the leadership of a term ended.
local function find_cause(term, processes)
  local is_reported_by_leader = term.lost and term.lost.reason
  if is_reported_by_leader then
    return term.lost.cause
  end
  local process, has_restarted = find_process(term.elected, processes)
  -- A leader that is shut down without a successor, or that is elected during its shutdown, steps
  -- down too late for the step-down to be recorded.
  if process and process.stopped then
    return "transfer"
  end
  -- A loss that the leader has not reported stems from an exit proof. If the leader has restarted
  -- without even that, its guardian must have crashed as well.
  if term.lost or has_restarted then
    return "crash"
  end
  return "unknown"
end

-- Adds the cause of the end of a term to an event, and returns that cause in words.
local function add_cause(event, term, cause)
  event.cause = cause
  event.severity = IS_PLANNED[cause] and "info" or "warning"
  local explanation = ("%s %s"):format(term.elected.subject, CAUSES[cause] or cause)
  if term.lost and term.lost.work then
    event.work = term.lost.work
    return ("%s because %s"):format(explanation, term.lost.message)
  end
  return explanation
end

local function describe_election(term, previous, processes)
  local event = to_event(term.elected)
  event.nodes = core.array { event.subject }
  event.message = ("%s became leader in term %d"):format(event.subject, event.term)
  if previous then
    event.previous = previous.elected.subject
    local explanation = add_cause(event, previous, find_cause(previous, processes))
    event.message = ("%s after %s (cause: %s)"):format(event.message, explanation, event.cause)
  end
  return event
end

local function describe_loss(term, loss, processes)
  local event = to_event(loss)
  event.kind = "leader_lost"
  event.nodes = core.array { event.subject }
  local explanation = add_cause(event, term, find_cause(term, processes))
  event.message = ("the leader %s (cause: %s)"):format(explanation, event.cause)
  return event
end

local function is_prompt_failover(lost, next_term)
  return next_term ~= nil and next_term.elected.time_ms - lost.time_ms <= FAILOVER_MS
end

-- Returns true if the leader has missed the follower as well, and was therefore still running.
local function has_outlived(timeout, records)
  local is_missed = false
  for _, record in ipairs(records) do
    local is_about_link = record.node == timeout.subject and record.subject == timeout.node
    if is_about_link and record.code == "peer_unreachable" and record.term == timeout.term then
      is_missed = record.kind == "problem"
    end
  end
  return is_missed
end

-- Returns the record that begins a period without a leader after a term, or nil if there was none.
local function find_loss(term, next_term, records)
  if term.lost then
    return not is_prompt_failover(term.lost, next_term) and term.lost or nil
  end
  local timeout = term.timeout
  if timeout and timeout.waited_ms > FAILOVER_MS and not has_outlived(timeout, records) then
    return timeout
  end
  return nil
end

local function add_leader_events(records, events)
  local terms = list_terms(records)
  local processes = index_processes(records)
  for i, term in ipairs(terms) do
    events[#events + 1] = describe_election(term, terms[i - 1], processes)
    local loss = find_loss(term, terms[i + 1], records)
    if loss then
      events[#events + 1] = describe_loss(term, loss, processes)
    end
  end
end

-- ---- other events -------------------------------------------------------------------------------

-- Returns true if the record is another node's report of the same occurrence.
local function is_same_occurrence(event, record)
  for _, node in ipairs(event.nodes) do
    if node == record.node then
      return false
    end
  end
  return event.kind == record.kind
    and event.severity == record.severity
    and event.count == record.count
    and record.time_ms - event.time_ms <= SAME_PROBLEM_MS
end

-- A problem begins with its first report, and ends with its last resolution.
local function merge_report(event, record)
  if event.kind == "problem_resolved" then
    event.time_ms = record.time_ms
  end
  table.insert(event.nodes, record.node)
  table.sort(event.nodes)
  event.merged_ids = event.merged_ids or core.array {}
  table.insert(event.merged_ids, record.id)
end

local function add_other_events(records, events)
  local problems = {} -- the latest event for each problem
  for _, record in ipairs(records) do
    if record.source == "health" then
      local key = record.code .. " " .. record.subject
      if problems[key] and is_same_occurrence(problems[key], record) then
        merge_report(problems[key], record)
      else
        problems[key] = to_event(record)
        events[#events + 1] = problems[key]
      end
    elseif record.source ~= "leader" then
      events[#events + 1] = to_event(record)
    end
  end
end

-- Returns as many of the last events as fit in BYTES_MAX.
local function select_latest(events)
  local first = 1
  local bytes = 0
  for i = #events, 1, -1 do
    bytes = bytes + #core.msgpack.encode(events[i])
    if bytes > BYTES_MAX then
      first = i + 1
      break
    end
  end
  return table.move(events, first, #events, 1, core.array {})
end

--- Returns the events, oldest first. Sorts `records` in place.
function timeline.build(records)
  local events = {}
  table.sort(records, Journal.is_before)
  add_leader_events(records, events)
  add_other_events(records, events)
  table.sort(events, Journal.is_before)
  return select_latest(events)
end

return timeline
