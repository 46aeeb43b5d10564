-- Warns of frequent elections, whatever their cause, and of a transfer that was refused to prevent
-- them.
--
-- Each node counts the leaderships that it has seen end in the last ten minutes. The first of each
-- member does not count, so a rolling restart causes no warning in a cluster of any size. A node
-- that starts asks the others for their history, because leaders that keep crashing would otherwise
-- forget it in turn.
local core = require "moonkeeper.core"
local host = require "moonkeeper.apps.host"
local names = require "moonkeeper.util.names"
local rotation = require "moonkeeper.apps.leadership.rotation"

local TOPIC = "moonkeeper.elections"
local CALL_MS = 1000
local WINDOW_MS = 600000
local WARNING_REPETITIONS = 3
local REFUSAL = "the app %s has asked for elections too often, so its last transfer was refused"

local frequent_elections = {}

-- { leader, term } of the latest leadership, and its latest `refusal` as { app, at_ms }
local current = {}
local endings = {} -- { leader, at_ms } for each earlier leadership, oldest first

local function is_recent(event)
  return core.now_ms() - event.at_ms < WINDOW_MS
end

local function forget_old_endings()
  while endings[1] and not is_recent(endings[1]) do
    table.remove(endings, 1)
  end
end

-- Returns the number of endings, not counting the first of each member.
local function count_repetitions()
  local has_led = {}
  local count = 0
  for _, ending in ipairs(endings) do
    if has_led[ending.leader] then
      count = count + 1
    end
    has_led[ending.leader] = true
  end
  return count
end

-- The text has no count, because the nodes may have seen different elections.
local function describe_elections()
  local cause = "the leader has changed frequently in the last 10 minutes"
  local recorded = rotation.get()
  if recorded and next(recorded.movers) then
    local apps = table.concat(names.sorted_keys(recorded.movers), ", ")
    return ("%s; these apps have caused elections: %s"):format(cause, apps)
  end
  return cause
end

-- Adopts the longest history of another member.
local function fetch_endings()
  for _, member in ipairs(core.members()) do
    local reply = not member.is_self and core.cluster_call(member.id, TOPIC, {}, CALL_MS)
    -- The history of another term would lack an ending, or have one that this node is about to add.
    if reply and reply.term == current.term and #reply.endings > #endings then
      endings = reply.endings
      for _, ending in ipairs(endings) do
        ending.at_ms = ending.at_ms + core.now_ms() - reply.now_ms -- Each node has its own clock.
      end
      host.notify()
    end
  end
end

-- Records the end of the previous leadership once a later term has a leader. The first leader that
-- this process sees starts the fetch of the history instead, unless the cluster is in its first
-- term.
local function follow_leader(status)
  if not status.leader_id or status.term == current.term then
    return
  end
  if current.leader then
    table.insert(endings, { leader = current.leader, at_ms = core.now_ms() })
  elseif status.term > 1 then
    core.spawn(fetch_endings)
  end
  current = { leader = status.leader_id, term = status.term }
end

--- Shows a refusal until the next election, because a script that ignores it may be doing no work.
function frequent_elections.note_refusal(app)
  follow_leader(core.status())
  current.refusal = { app = app, at_ms = core.now_ms() }
end

--- Updates the warning, given core.status(). Returns true while it is shown.
function frequent_elections.update(status)
  follow_leader(status)
  forget_old_endings()
  local cause
  if current.refusal and is_recent(current.refusal) then
    cause = REFUSAL:format(current.refusal.app)
  elseif count_repetitions() >= WARNING_REPETITIONS then
    cause = describe_elections()
  end
  host.set_problem("frequent_elections", "", cause)
  return cause ~= nil
end

-- The reply is part of the peer protocol.
core.handle(TOPIC, function()
  follow_leader(core.status())
  forget_old_endings()
  return { term = current.term, endings = endings, now_ms = core.now_ms() }
end)

return frequent_elections
