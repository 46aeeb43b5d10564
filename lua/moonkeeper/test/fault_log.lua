-- Describes the aimed faults of a test, and the actions around them, for the failure report.
--
-- The driver receives the text whenever it changes, because a violated invariant ends the test at once.
local actions = require "moonkeeper.test.actions"
local core = require "moonkeeper.core"
local KINDS = require "moonkeeper.test.fault_kinds"

-- The numbers of actions that are shown before and after a fault begins or is healed.
local ACTIONS_BEFORE, ACTIONS_AFTER = 3, 6
local NOTES_MAX = 8

local fault_log = {}

--- The faults so far, in order: { fault, kind, node, action?, time_ms, was_leader, is_explored, healed_ms?,
--- heal_action?, ended_ms? }. A fault has ended when its healing is complete.
fault_log.entries = {}

local followed = {}    -- set of clusters
local shown = {}       -- the lines of the report: actions and strings
local recent = {}      -- the last actions, which are not in `shown`
local has_gap = false  -- whether an action lies between `shown` and `recent`
local remaining = 0    -- number of further actions to show
local notes = 0        -- number of notes in `shown`

local function format_ms(ms)
  if math.abs(ms) < 1000 then return ("%d ms"):format(math.floor(ms)) end
  return ("%g s"):format(math.floor(ms) // 100 / 10)
end

local function format_line(time_ms, text) return ("%8.3f  %s"):format(time_ms / 1000, text) end

local function describe_moment(action, entry, delay_ms)
  local is_obvious = action.node == entry.node.id and not entry.kind.hits_all
  return ("%s%s%s%s"):format(delay_ms and format_ms(delay_ms) .. " " or "",
    actions.describe_point(action):gsub("^before", delay_ms and "after the call, before" or "%0"),
    is_obvious and "" or " on n" .. action.node, actions.describe_location(action))
end

local function describe_victim(entry) return entry.kind.hits_all and "all nodes" or tostring(entry.node) end

local function describe_fault(entry)
  local fault, kind, action = entry.fault, entry.kind, entry.action
  if kind.call then
    return ("%s %s %s%s%s"):format(entry.node, kind.verb, actions.describe(action),
      actions.describe_location(action), fault.for_ms and ", delay " .. format_ms(fault.for_ms) or "")
  end
  local parts = { describe_victim(entry) .. " " .. (entry.was_leader and kind.leader_verb or kind.verb) }
  if kind.layer == "mock" then parts[1] = parts[1] .. " " .. (fault.mock or action.mock) end
  if fault.by_ms then parts[1] = ("%s by %s"):format(parts[1], format_ms(fault.by_ms)) end
  if action then parts[1] = parts[1] .. " " .. describe_moment(action, entry, fault.delay_ms) end
  if entry.healed_ms then table.insert(parts, "for " .. format_ms(entry.healed_ms - entry.time_ms)) end
  if entry.heal_action then
    table.insert(parts, "until " .. describe_moment(entry.heal_action, entry))
  end
  return table.concat(parts, ", ")
end

local function describe_action(action)
  return ("n%d   %s%s%s%s"):format(action.node, actions.describe(action),
    action.error and " -> " .. action.error or "", actions.describe_location(action),
    action.is_repeated and ", repeatedly" or "")
end

local function publish()
  local fault_lines, lines = {}, {}
  for i, entry in ipairs(fault_log.entries) do
    fault_lines[i] = format_line(entry.time_ms, describe_fault(entry)) .. "\n"
  end
  for i, item in ipairs(shown) do
    lines[i] = (type(item) == "string" and item or format_line(item.time_ms, describe_action(item))) .. "\n"
  end
  core.notify("scenario_faults", table.concat(fault_lines), table.concat(lines))
end

local function show_event(text)
  if has_gap then table.insert(shown, "     ...") end
  table.move(recent, 1, #recent, #shown + 1, shown)
  table.insert(shown, format_line(core.now_ms(), text))
  recent, has_gap, remaining = {}, false, ACTIONS_AFTER
  publish()
end

-- A call is listed when it is made. Its error is added when it returns.
local function record_error(action, failure)
  for _, list in ipairs { recent, shown } do
    for i = #list, 1, -1 do
      if list[i].number == action.number then
        list[i].error = failure
        if list == shown then publish() end
        return
      end
    end
  end
end

-- Polling would fill the report, so a call that repeats the previous line is only noted on that line.
local function merge_repetition(action)
  local last = recent[#recent] or shown[#shown]
  if type(last) ~= "table" or last.error then return false end
  for _, field in ipairs { "node", "at", "from", "call", "subject" } do
    if last[field] ~= action[field] then return false end
  end
  if not last.is_repeated then
    last.is_repeated = true
    publish()
  end
  return true
end

local function on_action(action)
  if actions.is_background(action) then return end
  local failure = actions.describe_failure(action)
  if failure then return record_error(action, failure) end
  if action.point ~= "before" and action.kind ~= "acquire" and action.kind ~= "release" then return end
  if merge_repetition(action) then return end
  local line = setmetatable({}, { __index = action }) -- The error must not appear in the fault's action.
  if remaining > 0 then
    remaining = remaining - 1
    table.insert(shown, line)
    return publish()
  end
  table.insert(recent, line)
  if #recent > ACTIONS_BEFORE then
    table.remove(recent, 1)
    has_gap = true
  end
end

--- Follows the actions of a cluster for the rest of the test.
function fault_log.follow(c)
  followed[c] = followed[c] or actions.listen(c, on_action)
end

--- Records the beginning of a fault and returns its entry.
function fault_log.add(fault, node, action)
  local entry = { fault = fault, kind = KINDS[fault.fault], node = node, action = action,
    time_ms = core.now_ms(), was_leader = node == node.cluster:leader() }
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
    if is_recent and (not accepts or accepts(entry)) then return true end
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
