-- Describes what runs have observed apart from failures. Both a single run and a search use this
-- module.
--
-- Findings are { tolerated, outages }: lists of { key, text } (script_errors.lua) and of { name,
-- length_ms, is_cut_short } (monitor.lua). A search adds `run`, a description of the schedule, to
-- each outage.
--
-- A run is one execution of a test. A tolerated error is a script error that an injected fault
-- explains. An outage is a period in which monitored work was down; it is cut short if the test
-- failed before it ended.
local findings = {}

-- Returns the position of the outage with this name, or else the position for a new one.
local function find_position(outages, name)
  for position, outage in ipairs(outages) do
    if outage.name == name then
      return position
    end
  end
  return #outages + 1
end

--- Adds the outages of a run to `longest`, which keeps the longest outage of each work.
function findings.merge_outages(longest, outages, run_description)
  for _, outage in ipairs(outages) do
    local position = find_position(longest, outage.name)
    if not longest[position] or longest[position].length_ms < outage.length_ms then
      longest[position] = outage
      outage.run = run_description
    end
  end
end

--- Returns one line for each outage. Each line ends with a newline.
function findings.describe_outages(outages)
  local lines = {}
  for _, outage in ipairs(outages) do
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
  return table.concat(lines)
end

--- Describes a single run. A search omits the tolerated errors, which could be mistaken for its
--- coverage.
function findings.describe(found)
  local lines = { findings.describe_outages(found.outages) }
  for _, err in ipairs(found.tolerated) do
    table.insert(lines, ("tolerated: %s\n"):format(err.text))
  end
  return table.concat(lines)
end

return findings
