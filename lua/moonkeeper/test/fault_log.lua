-- Describes the aimed faults of a test, the actions around them and the last actions, for the
-- failure report.
--
-- The actions around the beginning or the end of a fault go to the list `shown`, where they stay.
-- All others pass through the short list `recent`, which ends the report. Other modules also ask
-- this log which faults were active at some time.
--
-- The driver receives the text whenever it changes, because a violated invariant ends the test at
-- once.
--
-- The aimed faults are the faults that c:inject and c:explore cause.
local actions = require "moonkeeper.test.actions"
local core = require "moonkeeper.core"
local format_duration = require "moonkeeper.util.format_duration"
local KINDS = require "moonkeeper.test.fault_kinds"

-- The numbers of actions that are shown before and after a fault begins or is healed, and at the
-- end.
local ACTIONS_BEFORE = 3
local ACTIONS_AFTER = 6
local ACTIONS_LAST = 8
local NOTES_MAX = 8
local GAP = "     ..."

local fault_log = {}

---@class fault_log.Entry
---@field fault t.Fault
---@field kind test.FaultKind
---@field node test.Node
---@field action test.Action? The action that triggered the fault.
---@field time_ms number Time at which the fault began.
---@field was_leader boolean Whether the node was the leader at that time.
---@field is_explored boolean Whether the fault belongs to a schedule of c:explore.
---@field healed_ms number? Time at which the healing began.
---@field heal_action test.Action? The action that triggered the healing.
---@field ended_ms number? Time at which the healing was complete.

---@type fault_log.Entry[] The faults so far, in order.
fault_log.entries = {}

---@class fault_log.Line: test.Action An action in the report. It inherits the other fields from the action.
---@field error string? Why the call has failed.
---@field is_repeated boolean? Whether the line also stands for the identical calls that followed.
---@field text string? The formatted line, or nil if it has changed.

local followed = {} -- by cluster, the result of actions.listen
-- the lines of the report: each is a fault_log.Line, or a string for an event or a gap
local shown = {}
local recent = {} -- the last actions, which are not in `shown`
local has_gap = false -- whether an action lies between `shown` and `recent`
local actions_to_show = 0 -- number of further actions to show
local notes = 0 -- number of notes in `shown`

local function format_line(time_ms, text)
  return ("%8.3f  %s"):format(time_ms / 1000, text)
end

-- Returns a phrase such as "2 s after kv set a returned on n2 (pay.lua:8)".
local function describe_moment(action, entry, delay_ms)
  local text = actions.describe_point(action)
  if delay_ms then
    text = format_duration(delay_ms) .. " " .. text:gsub("^before", "after the call, before")
  end
  local is_node_obvious = action.node == entry.node.id and not entry.kind.hits_all
  if not is_node_obvious then
    text = text .. " on n" .. action.node
  end
  return text .. actions.describe_location(action)
end

local function describe_victim(entry)
  return entry.kind.hits_all and "all nodes" or tostring(entry.node)
end

-- Returns a text such as "n1 crashed after kv set a returned (pay.lua:8), for 2 s". A kind with
-- `call` affects a single call, and any other affects a node.
local function describe_fault(entry)
  local fault = entry.fault
  local kind = entry.kind
  local action = entry.action
  if kind.call then
    return ("%s %s %s%s%s"):format(
      entry.node,
      kind.verb,
      actions.describe(action),
      actions.describe_location(action),
      fault.for_ms and ", delay " .. format_duration(fault.for_ms) or ""
    )
  end
  local verb = kind.verb
  if entry.was_leader and kind.leader_verb then
    verb = kind.leader_verb
  end
  local text = describe_victim(entry) .. " " .. verb
  if kind.layer == "mock" then
    text = text .. " " .. (fault.mock or action.mock)
  end
  if fault.by_ms then
    text = text .. " by " .. format_duration(fault.by_ms)
  end
  if action then
    text = text .. " " .. describe_moment(action, entry, fault.delay_ms)
  end
  if entry.healed_ms then
    text = text .. ", for " .. format_duration(entry.healed_ms - entry.time_ms)
  end
  if entry.heal_action then
    text = text .. ", until " .. describe_moment(entry.heal_action, entry)
  end
  return text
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

local fault_text = "" -- the formatted entries
local shown_text = "" -- the formatted lines of `shown`, or nil if they have changed

local function format_lines(items)
  local lines = {}
  for i, item in ipairs(items) do
    if type(item) == "string" then
      lines[i] = item .. "\n"
    else
      item.text = item.text or format_line(item.time_ms, describe_action(item))
      lines[i] = item.text .. "\n"
    end
  end
  return table.concat(lines)
end

-- Sends the report to the driver, once there has been a fault. This runs for almost every action,
-- so the texts are cached.
local function publish()
  if not fault_log.entries[1] then
    return
  end
  shown_text = shown_text or format_lines(shown)
  local gap_text = has_gap and GAP .. "\n" or ""
  core.notify("scenario_faults", fault_text, shown_text .. gap_text .. format_lines(recent))
end

local function format_entries()
  local lines = {}
  for i, entry in ipairs(fault_log.entries) do
    lines[i] = format_line(entry.time_ms, describe_fault(entry))
  end
  return format_lines(lines)
end

-- Adds a line that stays in the report, together with the actions just before and after it. Each
-- change of the entries is such an event, so their text is renewed here too.
local function show_event(text)
  if has_gap or #recent > ACTIONS_BEFORE then
    table.insert(shown, GAP)
  end
  local first_kept = math.max(1, #recent - ACTIONS_BEFORE + 1)
  table.move(recent, first_kept, #recent, #shown + 1, shown)
  table.insert(shown, format_line(core.now_ms(), text))
  recent = {}
  has_gap = false
  actions_to_show = ACTIONS_AFTER
  fault_text = format_entries()
  shown_text = nil
  publish()
end

local function add_line(action, failure)
  -- An entry may refer to the same action, and must not show the error, so the line is a separate
  -- table.
  local line = setmetatable({ error = failure }, { __index = action })
  if actions_to_show > 0 then
    actions_to_show = actions_to_show - 1
    shown_text = nil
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

-- Sets a field of a line in `shown` or `recent`, and discards the cached texts that contain the
-- line.
local function update_line(line, list, field, value)
  if rawget(line, field) == value then
    return
  end
  line[field] = value
  line.text = nil
  if list == shown then
    shown_text = nil
  end
  publish()
end

-- A call is listed when it is made. When it returns, its error is added to that line, or to a new
-- line if the call is not listed.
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

-- Polling would fill the report, so a call that repeats the previous line is only noted on that
-- line.
-- Returns false if the call needs a separate line.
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
  -- Each action is listed once, at "before". Acquiring and releasing have only the point "after".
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
function fault_log.add(fault, node, action, is_explored)
  local entry = {
    fault = fault,
    kind = KINDS[fault.fault],
    node = node,
    action = action,
    time_ms = core.now_ms(),
    was_leader = node == node.cluster:leader(),
    is_explored = is_explored,
  }
  table.insert(fault_log.entries, entry)
  show_event(("%s ! %s"):format(describe_victim(entry), fault.fault))
  return entry
end

--- Records that a fault is about to be healed, optionally because of an action.
function fault_log.begin_healing(entry, action)
  entry.healed_ms = core.now_ms()
  entry.heal_action = action
  show_event(("%s ! end of %s"):format(describe_victim(entry), entry.fault.fault))
end

--- Records that a fault has no further effect.
function fault_log.finish(entry)
  entry.ended_ms = core.now_ms()
end

--- Returns true if a fault in the cluster has been active at some time since since_ms.
---@param accepts (fun(entry: fault_log.Entry): any)? Selects the faults to consider.
function fault_log.was_active(c, since_ms, accepts)
  for _, entry in ipairs(fault_log.entries) do
    local ended_ms = entry.ended_ms or math.huge
    if entry.node.cluster == c and ended_ms >= since_ms then
      if not accepts or accepts(entry) then
        return true
      end
    end
  end
  return false
end

--- Like was_active, for the faults that have not ended.
function fault_log.is_active(c, accepts)
  return fault_log.was_active(c, math.huge, accepts)
end

--- Returns the times at which a fault in the cluster last began and last ended, or 0.
function fault_log.get_latest_times(c)
  local began_ms = 0
  local ended_ms = 0
  for _, entry in ipairs(fault_log.entries) do
    if entry.node.cluster == c then
      began_ms = entry.time_ms
      ended_ms = math.max(ended_ms, entry.ended_ms or 0)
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
