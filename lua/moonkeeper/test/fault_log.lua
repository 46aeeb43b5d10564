-- Describes the aimed faults of a test, the actions around them and the last actions, for the failure report.
--
-- The driver receives the text whenever it changes, because a violated invariant ends the test at once.
local actions = require "moonkeeper.test.actions"
local core = require "moonkeeper.core"
local KINDS = require "moonkeeper.test.fault_kinds"

-- The numbers of actions that are shown before and after a fault begins or is healed, and at the end.
local ACTIONS_BEFORE, ACTIONS_AFTER, ACTIONS_LAST = 3, 6, 8
local NOTES_MAX = 8
local GAP = "     ..."

local fault_log = {}

--- The faults so far, in order: { fault, kind, node, action?, time_ms, was_leader, is_explored, healed_ms?,
--- heal_action?, ended_ms? }. A fault has ended when its healing is complete.
fault_log.entries = {}

local followed = {} -- set of clusters
local shown = {} -- the lines of the report: actions and strings
local recent = {} -- the last actions, which are not in `shown`
local has_gap = false -- whether an action lies between `shown` and `recent`
local remaining = 0 -- number of further actions to show
local notes = 0 -- number of notes in `shown`

local function format_ms(ms)
  if math.abs(ms) < 1000 then
    return ("%d ms"):format(math.floor(ms))
  end
  return ("%g s"):format(math.floor(ms) // 100 / 10)
end

local function format_line(time_ms, text)
  return ("%8.3f  %s"):format(time_ms / 1000, text)
end

local function describe_moment(action, entry, delay_ms)
  local is_obvious = action.node == entry.node.id and not entry.kind.hits_all
  return ("%s%s%s%s"):format(
    delay_ms and format_ms(delay_ms) .. " " or "",
    actions.describe_point(action):gsub("^before", delay_ms and "after the call, before" or "%0"),
    is_obvious and "" or " on n" .. action.node,
    actions.describe_location(action)
  )
end

local function describe_victim(entry)
  return entry.kind.hits_all and "all nodes" or tostring(entry.node)
end

local function describe_fault(entry)
  local fault, kind, action = entry.fault, entry.kind, entry.action
  if kind.call then
    return ("%s %s %s%s%s"):format(
      entry.node,
      kind.verb,
      actions.describe(action),
      actions.describe_location(action),
      fault.for_ms and ", delay " .. format_ms(fault.for_ms) or ""
    )
  end
  local parts =
    { describe_victim(entry) .. " " .. (entry.was_leader and kind.leader_verb or kind.verb) }
  if kind.layer == "mock" then
    parts[1] = parts[1] .. " " .. (fault.mock or action.mock)
  end
  if fault.by_ms then
    parts[1] = ("%s by %s"):format(parts[1], format_ms(fault.by_ms))
  end
  if action then
    parts[1] = parts[1] .. " " .. describe_moment(action, entry, fault.delay_ms)
  end
  if entry.healed_ms then
    table.insert(parts, "for " .. format_ms(entry.healed_ms - entry.time_ms))
  end
  if entry.heal_action then
    table.insert(parts, "until " .. describe_moment(entry.heal_action, entry))
  end
  return table.concat(parts, ", ")
end

local function describe_action(action)
  return ("n%d   %s%s%s%s"):format(
    action.node,
    actions.describe(action),
    action.error and " -> " .. action.error or "",
    actions.describe_location(action),
    action.is_repeated and ", repeatedly" or ""
  )
end

local fault_text, shown_text = "", "" -- shown_text is nil if `shown` has changed

local function format_lines(items)
  local lines = {}
  for i, item in ipairs(items) do
    local is_text = type(item) == "string"
    if not (is_text or item.text) then
      item.text = format_line(item.time_ms, describe_action(item))
    end
    lines[i] = (is_text and item or item.text) .. "\n"
  end
  return table.concat(lines)
end

-- This runs for almost every action, so the texts are cached.
local function publish()
  if not fault_log.entries[1] then
    return
  end
  shown_text = shown_text or format_lines(shown)
  local gap_text = has_gap and GAP .. "\n" or ""
  core.notify("scenario_faults", fault_text, shown_text .. gap_text .. format_lines(recent))
end

local function show_event(text)
  if has_gap or #recent > ACTIONS_BEFORE then
    table.insert(shown, GAP)
  end
  table.move(recent, math.max(1, #recent - ACTIONS_BEFORE + 1), #recent, #shown + 1, shown)
  table.insert(shown, format_line(core.now_ms(), text))
  recent, has_gap, remaining = {}, false, ACTIONS_AFTER
  local lines = {}
  for i, entry in ipairs(fault_log.entries) do
    lines[i] = format_line(entry.time_ms, describe_fault(entry))
  end
  fault_text, shown_text = format_lines(lines), nil
  publish()
end

local function add_line(action, failure)
  -- The error must not appear in the fault's action.
  local line = setmetatable({ error = failure }, { __index = action })
  if remaining > 0 then
    remaining, shown_text = remaining - 1, nil
    table.insert(shown, line)
  else
    table.insert(recent, line)
  end
  if #recent > ACTIONS_LAST then
    table.remove(recent, 1)
    has_gap = true
  end
  publish()
end

local function update_line(line, list, field, value)
  if rawget(line, field) == value then
    return
  end
  line[field], line.text = value, nil
  if list == shown then
    shown_text = nil
  end
  publish()
end

-- A call is listed when it is made. Its error is added when it returns, or gets a line of its own if the call
-- has none.
local function record_error(action, failure)
  for _, list in ipairs { recent, shown } do
    for i = #list, 1, -1 do
      if list[i].number == action.number then
        return update_line(list[i], list, "error", failure)
      end
    end
  end
  add_line(action, failure)
end

-- Polling would fill the report, so a call that repeats the previous line is only noted on that line.
local function merge_repetition(action)
  local list = recent[1] and recent or shown
  local last = list[#list]
  if type(last) ~= "table" or last.error then
    return false
  end
  for _, field in ipairs { "node", "at", "from", "call", "subject" } do
    if last[field] ~= action[field] then
      return false
    end
  end
  update_line(last, list, "is_repeated", true)
  return true
end

local function on_action(action)
  if actions.is_background(action) or actions.is_internal(action) then
    return
  end
  local failure = actions.describe_failure(action)
  if failure then
    return record_error(action, failure)
  end
  if action.point ~= "before" and action.kind ~= "acquire" and action.kind ~= "release" then
    return
  end
  if not merge_repetition(action) then
    add_line(action)
  end
end

--- Follows the actions of a cluster for the rest of the test.
function fault_log.follow(c)
  followed[c] = followed[c] or actions.listen(c, on_action)
end

--- Records the beginning of a fault and returns its entry.
function fault_log.add(fault, node, action)
  local entry = {
    fault = fault,
    kind = KINDS[fault.fault],
    node = node,
    action = action,
    time_ms = core.now_ms(),
    was_leader = node == node.cluster:leader(),
  }
  table.insert(fault_log.entries, entry)
  show_event(("%s ! %s"):format(describe_victim(entry), fault.fault))
  return entry
end

--- Records that a fault is about to be healed, optionally because of an action.
function fault_log.set_end(entry, action)
  entry.healed_ms, entry.heal_action = core.now_ms(), action
  show_event(("%s ! end of %s"):format(describe_victim(entry), entry.fault.fault))
end

--- Returns true if a fault in the cluster has been active at some time since since_ms or, for math.huge,
--- is active now.
---@param accepts (fun(entry: table): any)? Selects the faults to consider.
function fault_log.was_active(c, since_ms, accepts)
  for _, entry in ipairs(fault_log.entries) do
    local is_recent = entry.node.cluster == c and (entry.ended_ms or math.huge) >= since_ms
    if is_recent and (not accepts or accepts(entry)) then
      return true
    end
  end
  return false
end

--- Returns the times at which a fault in the cluster last began and last ended, or 0.
function fault_log.get_latest_times(c)
  local began_ms, ended_ms = 0, 0
  for _, entry in ipairs(fault_log.entries) do
    if entry.node.cluster == c then
      began_ms, ended_ms = entry.time_ms, math.max(ended_ms, entry.ended_ms or 0)
    end
  end
  return began_ms, ended_ms
end

--- Adds a line about the whole cluster, once there has been a fault.
function fault_log.add_note(text)
  if fault_log.entries[1] and notes < NOTES_MAX then
    notes = notes + 1
    show_event("   ! " .. text .. (notes == NOTES_MAX and "; further outages are not listed" or ""))
  end
end

return fault_log
