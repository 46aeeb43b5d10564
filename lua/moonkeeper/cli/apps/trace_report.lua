-- Writes the page of `apps trace --report`. src/scenario/page/model.js defines its states and items.
-- The page is a timeline with one lane for each node. Its items are the app's actions and the cluster's
-- events, and the states show when a node was the leader, a follower or down.
local cli = require "moonkeeper.cli"
local mk = require "moonkeeper"

local function fetch_events(add_note)
  local reply, err = cli.request("events", mk.null)
  if reply then
    return cli.decode(reply.events)
  end
  add_note("elections and node failures are missing: " .. err.message)
  return {}
end

-- Returns the changes of the nodes' states as { time, lane, state, reason, term }. `lanes` has the number of
-- each node's lane by its ID. A change before `start_us` is moved to that time, because it determines the
-- node's state at the start of the period. moonkeeper/apps/history/README.md describes the events.
local function list_states(events, lanes, start_us)
  local states = mk.array {}
  local current = {}
  local function set(event, id, state, reason)
    if not lanes[id] then
      return
    end
    current[id] = state
    states[#states + 1] =
      { math.max(event.time_ms * 1000, start_us), lanes[id], state, reason, event.term }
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

-- `reader` is a trace.Reader, and add_note(text) adds to its notes. describe(action) returns the label of
-- an action and its source location.
return function(reader, actions, describe, add_note)
  local lanes = {}
  local items = mk.array {}
  local events = {} -- all events up to the end of the period, from which the states follow
  local end_us = math.min(reader.until_ms, cli.now_ms()) * 1000
  local start_us = math.max(actions[1] and actions[1].time_us or end_us, reader.since_ms * 1000)
  for i, id in ipairs(reader.members) do
    lanes[id] = i
  end
  for i, action in ipairs(actions) do
    local label, source = describe(action)
    items[i] = {
      node = lanes[action.node],
      kind = action.kind,
      start = action.time_us,
      ["end"] = action.time_us + action.duration_us,
      label = label,
      source = source,
      outcome = action.outcome,
      isError = action.failed,
    }
    end_us = math.max(end_us, action.time_us)
  end
  for _, event in ipairs(fetch_events(add_note)) do
    local time_us = event.time_ms * 1000
    if time_us <= end_us then
      events[#events + 1] = event
    end
    local concerns_app = not event.app or event.app == reader.app
    if concerns_app and time_us >= start_us and time_us <= end_us then
      items[#items + 1] = {
        node = lanes[event.subject] or lanes[event.nodes[1]],
        start = time_us,
        kind = event.severity == "info" and "event" or "problem",
        label = event.message,
      }
    end
  end
  cli.write_timeline(reader.flags.report, {
    app = reader.app,
    notes = mk.array(reader.notes),
    cluster = {
      names = reader.members,
      nodes = #reader.members,
      start_us = start_us,
      end_us = end_us,
      items = items,
      states = list_states(events, lanes, start_us),
    },
  })
end
