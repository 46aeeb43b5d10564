-- The text form of a fault schedule: the arguments of c:inject, separated by commas. A fault that
-- belongs to the second or a later call of c:explore has the number of that call in the field
-- `interval`.
local schedule = {}

-- The fields of a fault in a schedule. Their order is fixed, so that equal schedules have equal
-- texts.
local FIELDS = {
  "fault",
  "mock",
  "status",
  "at",
  "from",
  "kind",
  "call",
  "subject",
  "point",
  "nth",
  "delay_ms",
  "target",
  "for_ms",
  "by_ms",
  "heal_at",
  "interval",
}

local function format_fault(fault)
  local fields = {}
  for _, name in ipairs(FIELDS) do
    local value = fault[name]
    if type(value) == "table" then
      table.insert(fields, name .. "=" .. format_fault(value))
    elseif value ~= nil then
      table.insert(fields, ("%s=%q"):format(name, value))
    end
  end
  return "{" .. table.concat(fields, ", ") .. "}"
end

function schedule.format(faults)
  local texts = {}
  for i, fault in ipairs(faults) do
    texts[i] = format_fault(fault)
  end
  return table.concat(texts, ", ")
end

--- Returns the list of faults, whose fields are not validated, or nil and a message.
function schedule.parse(text)
  local chunk, err = load("return {" .. text .. "}", "=--schedule", "t", {})
  if not chunk then
    return nil, err
  end
  local ok, faults = pcall(chunk)
  if not ok then
    return nil, faults
  end
  for key, fault in pairs(faults) do
    if math.type(key) ~= "integer" or type(fault) ~= "table" then
      return nil, '--schedule: expected faults such as {fault="crash", at="pay.lua:8"}'
    end
  end
  return faults
end

--- Returns a copy of a fault with some fields replaced. The value false removes a field.
function schedule.change(fault, changes)
  local copy = {}
  for _, name in ipairs(FIELDS) do
    local value = changes[name]
    if value == nil then
      value = fault[name]
    end
    copy[name] = value or nil
  end
  return copy
end

return schedule
