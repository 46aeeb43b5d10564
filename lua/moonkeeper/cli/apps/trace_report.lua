-- Writes the page of `apps trace --report`. src/scenario/page/model.js defines its states and
-- items.
-- The page is a timeline with one lane for each node. Its items are the app's actions and the
-- cluster's events, and the states show when a node was the leader, a follower or down.
local cli = require "moonkeeper.cli"
local mk = require "moonkeeper"

---@alias trace_report.Lanes table<string, integer> The number of each node's lane, by node ID.
---@alias trace_report.Period { start_us: integer, end_us: integer } Both ends are included.

local function fetch_events(add_note)
  local reply, err = cli.request("events", mk.null)
  if reply then
    return cli.decode(reply.events)
  end
  add_note("elections and node failures are missing: " .. err.message)
  return {}
end

-- Returns the changes of the nodes' states, each as the array [time_us, lane, state, reason, term]
-- that the page expects. A change before the period is moved to its start, because it determines
-- the node's state at that time. moonkeeper/apps/history/timeline.lua describes the events.
---@param lanes trace_report.Lanes
---@param period trace_report.Period
local function list_states(events, lanes, period)
  local states = mk.array {}
  local current = {}
  local function set(event, id, state, reason)
    if not lanes[id] then
      return
    end
    current[id] = state
    states[#states + 1] =
      { math.max(event.time_ms * 1000, period.start_us), lanes[id], state, reason, event.term }
  end
  local function depose(event, id)
    if current[id] ~= "leader" then
      return
    end
    set(event, id, event.cause == "crash" and "down" or "follower", event.cause)
  end
  for _, event in ipairs(events) do
    if event.source == "leader" and event.kind == "leader_elected" then
      depose(event, event.previous)
      set(event, event.subject, "leader", "")
    elseif event.source == "leader" then -- The subject has lost the leadership.
      depose(event, event.subject)
    elseif event.source == "node" and event.kind == "node_stopped" then
      set(event, event.subject, "down", "shut down")
    elseif event.source == "node" and event.kind == "node_crashed" then
      set(event, event.subject, "down", "crash")
    elseif event.source == "node" and event.kind == "node_started" then
      set(event, event.subject, "follower", "restart")
    elseif event.code == "peer_unreachable" and event.kind == "problem" then
      set(event, event.subject, "down", "unreachable")
    elseif event.code == "peer_unreachable" and current[event.subject] == "down" then
      set(event, event.subject, "follower", "") -- The problem has ended.
    end
  end
  return states
end

-- Returns the period that the page shows. It extends to the last action, whose time comes from a
-- node's clock and can therefore be in this host's future.
---@return trace_report.Period
local function find_period(reader, actions)
  local until_us = math.min(reader.until_ms, cli.now_ms()) * 1000
  local since_us = reader.since_ms * 1000
  if #actions == 0 then
    return { start_us = math.max(until_us, since_us), end_us = until_us }
  end
  return {
    start_us = math.max(actions[1].time_us, since_us),
    end_us = math.max(until_us, actions[#actions].time_us),
  }
end

local function list_events_until(events, end_us)
  local selected = {}
  for _, event in ipairs(events) do
    if event.time_ms * 1000 <= end_us then
      selected[#selected + 1] = event
    end
  end
  return selected
end

local function action_item(action, lanes, describe)
  local label, source = describe(action)
  return {
    node = lanes[action.node],
    kind = action.kind,
    start = action.time_us,
    ["end"] = action.time_us + action.duration_us,
    label = label,
    source = source,
    outcome = action.outcome,
    isError = action.failed,
  }
end

local function event_item(event, lanes)
  return {
    node = lanes[event.subject] or lanes[event.nodes[1]],
    start = event.time_ms * 1000,
    kind = event.severity == "info" and "event" or "problem",
    label = event.message,
  }
end

--- Fetches the cluster's events, and writes them with the actions to the file that --report names.
---@param reader trace.Reader
---@param actions table[] Sorted by time, earliest first.
---@param describe fun(action: table): string, string Returns the label and the source location.
---@param add_note fun(text: string) Adds to the reader's notes.
local function write_report(reader, actions, describe, add_note)
  local period = find_period(reader, actions)
  local lanes = {}
  for i, id in ipairs(reader.members) do
    lanes[id] = i
  end
  local items = mk.array {}
  for i, action in ipairs(actions) do
    items[i] = action_item(action, lanes, describe)
  end
  local events = list_events_until(fetch_events(add_note), period.end_us)
  for _, event in ipairs(events) do
    local concerns_app = not event.app or event.app == reader.app
    if concerns_app and event.time_ms * 1000 >= period.start_us then
      items[#items + 1] = event_item(event, lanes)
    end
  end
  cli.write_timeline(reader.flags.report, {
    app = reader.app,
    notes = mk.array(reader.notes),
    cluster = {
      names = reader.members,
      nodes = #reader.members,
      start_us = period.start_us,
      end_us = period.end_us,
      items = items,
      states = list_states(events, lanes, period),
    },
  })
end

return write_report
