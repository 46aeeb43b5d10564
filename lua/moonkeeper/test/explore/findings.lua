-- Describes what runs have observed apart from failures. Both a single run and a search use this module.
--
-- Findings are { tolerated, outages }: lists of { key, text } (script_errors.lua) and of { name, length_ms,
-- is_cut_short } (monitor.lua). A search adds `run`, a description of the schedule, to each outage.
--
-- A run is one execution of a test. A tolerated error is a script error that an injected fault explains. An
-- outage is a period in which monitored work was down; it is cut short if the test failed before it ended.
local findings = {}

-- Returns the position of the item whose field has the value, or else the position for a new item.
local function find_position(list, field, value)
  for position, item in ipairs(list) do
    if item[field] == value then
      return position
    end
  end
  return #list + 1
end

--- Adds the findings of a run to `sum`, which keeps each distinct error and the longest outage of each work.
function findings.merge(sum, found, run_description)
  for _, err in ipairs(found.tolerated) do
    local position = find_position(sum.tolerated, "key", err.key)
    sum.tolerated[position] = sum.tolerated[position] or err
  end
  for _, outage in ipairs(found.outages) do
    local position = find_position(sum.outages, "name", outage.name)
    if not sum.outages[position] or sum.outages[position].length_ms < outage.length_ms then
      sum.outages[position] = outage
      outage.run = run_description
    end
  end
end

--- Returns one line for each finding. Each line ends with a newline.
function findings.describe(found)
  local lines = {}
  for _, outage in ipairs(found.outages) do
    table.insert(
      lines,
      ("longest outage of %s: %.1f s%s%s\n"):format(
        outage.name,
        outage.length_ms / 1000,
        outage.is_cut_short and " or more" or "",
        outage.run and ", with " .. outage.run or ""
      )
    )
  end
  for _, err in ipairs(found.tolerated) do
    table.insert(lines, ("tolerated: %s\n"):format(err.text))
  end
  return table.concat(lines)
end

return findings
