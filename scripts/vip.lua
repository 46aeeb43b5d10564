-- vip: assigns each virtual IP address to one healthy node. See scripts/service.md for settings and
-- guarantees.
--
-- Each address is a group of bundled:service that has no other parts, and that script's modules do
-- the work.
local mk = require "moonkeeper"
local address = require "service.address"
local groups = require "service.group"
local schema = require "service.schema"

local KIND = { name = "vip" }

local function find_duplicate(entries)
  local as_groups = {}
  for i, entry in ipairs(entries) do
    as_groups[i] = { addresses = { entry } }
  end
  return schema.find_duplicate(as_groups)
end

local fields = schema.fields(schema.ADDRESS_FIELDS)
fields.exclusive = { type = "boolean", default = true }

mk.config.declare({
  addresses = {
    type = "table",
    required = true,
    min = 1,
    max = 32,
    check = find_duplicate,
    items = { type = "table", check = schema.find_ttl_error, fields = fields },
  },
}, {
  local_settings = { "addresses.*.interface", "addresses.*.check.http", "addresses.*.check.argv" },
})

-- Turns the settings of an address into the settings of a group, in place, and starts that group.
local function start(entry)
  entry.name = address.parse(entry.address).ip
  entry.addresses = { { address = entry.address, interface = entry.interface } }
  return groups.start(KIND, entry.name, entry)
end

mk.unstable.job.claim(function()
  local claims = {}
  for i, entry in ipairs(mk.config.get "addresses") do
    claims[i] = {
      title = "the singleton vip/" .. address.parse(entry.address).ip,
      remedy = "Change the setting address. To move the address to this app, use --trial 0",
      can_share = true,
    }
  end
  return claims
end)

groups.open(KIND)
mk.config.reconcile(
  "addresses",
  { key = "address", start = start, stop = groups.stop, place = groups.place }
)
