-- The contents of a summary. Many receivers show only its text, so that text lists the *alarms*, which are
-- the errors and the losses of a quorum.
local problems = require "notify.problems"

local ALARMS_MAX = 20

---@class notify.Part An event in a summary. Release 0.9 recorded neither `raises` nor `ends`.
---@field id string
---@field text string
---@field time_ms integer
---@field raises string? Name of the alarm that the event is.
---@field ends string? Name of the alarms that it ends.

local summary = {}

--- Returns the part that stands for an event.
---@param event notify.Event
---@return notify.Part
function summary.new_part(event)
  local part = { id = event.id, text = event.text, time_ms = event.observed_ms }
  local details = event.details
  local node = tostring(event.observed_by) -- Records can be edited by hand.
  if event.event == "quorum_lost" then
    part.raises = "quorum@" .. node
  elseif event.event == "quorum_regained" then
    part.ends = "quorum@" .. node
  elseif event.event == "member_removed" then
    part.ends = "quorum@" .. tostring(details.id)
  elseif event.event == "health_change" then
    local problem = { code = tostring(details.code), subject = tostring(details.subject) }
    if details.resolved then
      part.ends = problems.name_incident(problem, node)
    elseif details.severity ~= "warning" then
      part.raises = problems.name_incident(problem, node)
    end
  end
  return part
end

local function first_line(part)
  return part.text:match "[^\r\n]*"
end

-- Returns true if a later part ends the alarm that the part at `position` raises.
local function has_ended(parts, position)
  for i = position + 1, #parts do
    if parts[i].ends == parts[position].raises then
      return true
    end
  end
  return false
end

-- Returns one line for each alarm. Those that have ended come last, so that they cannot displace one that
-- still needs a person when the list is cut to ALARMS_MAX.
local function list_alarms(parts)
  local open, ended = {}, {}
  for i, part in ipairs(parts) do
    if part.raises and has_ended(parts, i) then
      table.insert(ended, "- (ended) " .. first_line(part))
    elseif part.raises then
      table.insert(open, "- " .. first_line(part))
    end
  end
  return table.move(ended, 1, #ended, #open + 1, open)
end

--- Returns the text of a summary of `count` events.
---@param parts notify.Part[]
function summary.describe(parts, count)
  local alarms = list_alarms(parts)
  local lines = { ("%d events, most recent: %s"):format(count, first_line(parts[#parts])) }
  table.move(alarms, 1, math.min(#alarms, ALARMS_MAX), 2, lines)
  if #alarms > ALARMS_MAX then
    table.insert(lines, ("and %d more errors or quorum losses"):format(#alarms - ALARMS_MAX))
  end
  return table.concat(lines, "\n")
end

--- Returns the parts as the receiver gets them.
---@param parts notify.Part[]
function summary.export(parts)
  local exported = {}
  for i, part in ipairs(parts) do
    exported[i] = { id = part.id, text = part.text, time_ms = part.time_ms }
  end
  return exported
end

return summary
