-- The rules for the settings that bundled:service and bundled:vip share. An `entry` has the
-- settings of one group; see service.group.
local mk = require "moonkeeper"
local address = require "service.address"
local probe = require "service.probe"

-- Units need more of the lease for their cleanup. The lifetimes of the parts end before the lease
-- does, so the minimums are higher than the minimums of mk.singleton.
local TTL_MIN_MS = mk.lease.scale(4000)
local UNITS_TTL_MIN_MS = mk.lease.scale(6000)
local NONEXCLUSIVE_TTL_MIN_MS = 1000

local schema = {}

schema.ADDRESS_FIELDS = {
  address = { type = "string", required = true, check = address.find_error },
  interface = { type = "string", required = true, min = 1, max = 127, format = "name" },
}

--- Returns the schema of a group with the settings that both scripts have, in addition to `own`.
function schema.fields(own)
  local fields = mk.unstable.job.fields({
    prefer = { type = "table", unique = true, items = { type = "string", min = 1 } },
    check = probe.RULE,
    interval_ms = probe.INTERVAL_RULE,
    fall = probe.FALL_RULE,
    rise = { type = "integer", min = 1, default = 2 },
    stall_tolerance_ms = mk.unstable.job.setting "stall_tolerance_ms",
    ttl_ms = { type = "integer", max = 600000 },
  }, { "nodes", "labels" })
  for name, rule in pairs(own) do
    fields[name] = rule
  end
  return fields
end

--- Returns an error message if the lease of a group with these settings is too short or ambiguous.
function schema.find_ttl_error(entry)
  if entry.stall_tolerance_ms then
    return mk.unstable.lease.defaults.find_tolerance_error(entry)
  end
  if entry.exclusive == false then
    if entry.ttl_ms and entry.ttl_ms < NONEXCLUSIVE_TTL_MIN_MS then
      return ("ttl_ms must be at least %d"):format(NONEXCLUSIVE_TTL_MIN_MS)
    end
    return nil
  end
  local min_ms = entry.units and UNITS_TTL_MIN_MS or TTL_MIN_MS
  if not entry.ttl_ms or entry.ttl_ms >= min_ms then
    return nil
  end
  return ("ttl_ms must be at least %d%s, or an election could stop a healthy holder"):format(
    min_ms,
    entry.units and " with units" or ""
  )
end

--- Returns an error message if two groups, or two parts of one, have the same address or unit. An
--- element of the list has the fields `addresses` and `units`, both optional.
function schema.find_duplicate(entries)
  local first = {} -- by part, the position of the first element that has it
  for i, entry in ipairs(entries) do
    local listed = {}
    for _, vip in ipairs(entry.addresses or {}) do
      table.insert(listed, "the address " .. address.parse(vip.address).ip)
    end
    for _, unit in ipairs(entry.units or {}) do
      table.insert(listed, "the unit " .. unit)
    end
    for _, part in ipairs(listed) do
      if first[part] == i then
        return ("element %d has %s twice"):format(i, part)
      end
      if first[part] then
        return ("elements %d and %d both have %s"):format(first[part], i, part)
      end
      first[part] = i
    end
  end
end

return schema
