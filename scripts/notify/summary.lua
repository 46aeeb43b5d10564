-- The contents of a summary. Many receivers show only its text, so that text lists the *alarms*,
-- which are the health problems and the losses of a quorum, and the ends of the alarms of earlier
-- messages.
local problems = require "notify.problems"

local LINES_MAX = 20 -- for the errors, and again for the warnings and recoveries

---@class notify.Part An event in a summary. Release 0.9 recorded neither `raises` nor `ends`.
---@field id string
---@field text string
---@field time_ms integer
---@field raises string? Name of the alarm that the event is.
---@field is_warning boolean? Whether that alarm is only a warning.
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
    else
      part.raises = problems.name_incident(problem, node)
      part.is_warning = details.severity == "warning" or nil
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

-- Returns the lines for the errors and quorum losses, and those for the warnings and recoveries. A
-- recovery has a line only if the summary does not list its alarm, whose line already shows the
-- latest state.
local function list_lines(parts)
  local errors = { open = {}, ended = {} }
  local others = { open = {}, ended = {} }
  local is_listed = {}
  for i, part in ipairs(parts) do
    if part.raises then
      is_listed[part.raises] = true
      local group = part.is_warning and others or errors
      if has_ended(parts, i) then
        table.insert(group.ended, "- (ended) " .. first_line(part))
      else
        table.insert(group.open, "- " .. first_line(part))
      end
    end
  end
  for _, part in ipairs(parts) do
    if part.ends and not is_listed[part.ends] then
      table.insert(others.open, "- " .. first_line(part))
    end
  end
  return errors, others
end

-- Appends up to LINES_MAX lines of a group, and counts the rest. The alarms that have ended come
-- last, so that they cannot displace an alarm that still needs a person.
local function append_group(lines, group, noun)
  local all = table.move(group.ended, 1, #group.ended, #group.open + 1, group.open)
  table.move(all, 1, math.min(#all, LINES_MAX), #lines + 1, lines)
  if #all > LINES_MAX then
    table.insert(lines, ("and %d more %s"):format(#all - LINES_MAX, noun))
  end
end

--- Returns the text of a summary of `count` events.
---@param parts notify.Part[]
function summary.describe(parts, count)
  local errors, others = list_lines(parts)
  local lines = { ("%d events, most recent: %s"):format(count, first_line(parts[#parts])) }
  append_group(lines, errors, "errors or quorum losses")
  append_group(lines, others, "warnings or recoveries")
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
