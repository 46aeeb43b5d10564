-- Merges the history records from all nodes into one event list. See README.md for the record and event
-- formats.
local core = require "moonkeeper.core"
local Journal = require "moonkeeper.history.journal"

local BYTES_MAX = 250 * 1024 -- The event list must fit in one message between nodes.
-- The loss of a leader is listed as a separate event if no successor is elected within this time.
local FAILOVER_MS = 5000
local SAME_PROBLEM_MS = 30000 -- Time window for merging different nodes' reports of the same problem.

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

local function to_event(record)
  local event = { nodes = core.array { record.node } }
  for name, value in pairs(record) do
    event[name] = value
  end
  event.node, event.ordinal, event.reason = nil, nil, nil
  event.token, event.holder = nil, nil
  return event
end

-- ---- leadership ----------------------------------------------------------------------------------

-- Returns an { elected, lost } pair of records for each term, in term order. The cause that the leader itself
-- reported takes precedence over an exit proof, because an exit proof is also sent after a shutdown or a disk
-- failure.
local function list_terms(records)
  local terms, by_number = {}, {}
  for _, record in ipairs(records) do
    if record.source == "leader" and record.kind == "leader_elected" then
      by_number[record.term] = { elected = record }
      terms[#terms + 1] = by_number[record.term]
    end
  end
  for _, record in ipairs(records) do
    local term = record.source == "leader"
      and record.kind == "leader_lost"
      and by_number[record.term]
    if term and (record.reason or not term.lost) then
      term.lost = record
    end
  end
  table.sort(terms, function(a, b)
    return a.elected.term < b.elected.term
  end)
  return terms
end

-- Returns the first_term record for the process that was the leader in a given term, and whether that node
-- has restarted since then. This function compares terms rather than timestamps, because the nodes' clocks
-- can differ.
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

-- A leader that has no successor, or that is elected during its shutdown, steps down too late for the
-- step-down to be recorded.
-- If a leader restarted without having stepped down or shut down, its guardian must have crashed as well.
local function find_cause(term, processes)
  if term.lost and term.lost.reason then
    return term.lost.cause
  end
  local process, has_restarted = find_process(term.elected, processes)
  if process and process.stopped then
    return "transfer"
  end
  return (term.lost or has_restarted) and "crash" or "unknown"
end

local function explain(event, term, cause)
  event.cause, event.severity = cause, IS_PLANNED[cause] and "info" or "warning"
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
    local explanation = explain(event, previous, find_cause(previous, processes))
    event.message = ("%s after %s (cause: %s)"):format(event.message, explanation, event.cause)
  end
  return event
end

local function describe_loss(term, processes)
  local event, cause = to_event(term.lost), find_cause(term, processes)
  event.nodes = core.array { event.subject }
  event.message = ("the leader %s (cause: %s)"):format(explain(event, term, cause), cause)
  return event
end

local function add_leader_events(records, events)
  local terms, processes = list_terms(records), {}
  for _, record in ipairs(records) do
    if record.source == "leader" and record.kind == "first_term" then
      processes[record.subject] = processes[record.subject] or {}
      table.insert(processes[record.subject], record)
    end
  end
  for i, term in ipairs(terms) do
    local successor = terms[i + 1]
    events[#events + 1] = describe_election(term, terms[i - 1], processes)
    if
      term.lost and (not successor or successor.elected.time_ms - term.lost.time_ms > FAILOVER_MS)
    then
      events[#events + 1] = describe_loss(term, processes)
    end
  end
end

-- ---- other events --------------------------------------------------------------------------------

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

local function add_other_events(records, events)
  local problems = {} -- the latest event for each problem
  for _, record in ipairs(records) do
    local key = record.source == "health" and record.code .. " " .. record.subject
    local same = problems[key]
    if same and is_same_occurrence(same, record) then
      table.insert(same.nodes, record.node)
      table.sort(same.nodes)
      same.merged_ids = same.merged_ids or core.array {}
      table.insert(same.merged_ids, record.id)
    elseif record.source ~= "leader" then
      events[#events + 1] = to_event(record)
      if key then
        problems[key] = events[#events]
      end
    end
  end
end

--- Returns the events, oldest first. Sorts `records` in place.
function timeline.build(records)
  local events = {}
  table.sort(records, Journal.is_before)
  add_leader_events(records, events)
  add_other_events(records, events)
  table.sort(events, Journal.is_before)
  local first, bytes = #events, 0
  while first > 0 do
    bytes = bytes + #core.msgpack.encode(events[first])
    if bytes > BYTES_MAX then
      break
    end
    first = first - 1
  end
  return table.move(events, first + 1, #events, 1, core.array {})
end

return timeline
