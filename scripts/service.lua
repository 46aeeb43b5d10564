-- service: runs groups of virtual IP addresses and systemd units, each on at most one healthy node.
-- See scripts/service.md for settings and guarantees. bundled:vip uses the same modules.
--
--   service.schema      the settings that both scripts have
--   service.group       the singleton of a group, and the inspection of its parts on every node
--   service.holder      starting, keeping and stopping a group on the node that holds it
--   service.lifetimes   extending the lifetimes of the addresses and units after each lease renewal
--   service.inspection  monitoring the units on the holder
--   service.tenure      giving up a group after a failed step
--   service.phases      the phases of the holder, and their transitions
--   service.warmup      more time for a service that may be slow instead of broken
--   service.check       whether this node can hold a group
--   service.carrier     whether the holder stays while an interface has no carrier
--   service.probe       the settings `check`, which bundled:worker also has, and `host_check`
--   service.parts       locks on the addresses and units, and stopping leftovers
--   service.systemd     commands for units, and the unit that enforces the lease
--   service.guards      drop-in files that let a unit start only on the holder
--   service.orders      the orders of `moonkeeper services unmanage` and `manage`
--   service.maintenance leaving a group unmanaged, and taking it back
--   service.nonexclusive   giving up an address of bundled:vip that is not exclusive
--   service.rollout     validating a deployment, and undoing a rejected one
--   service.interface   commands that change and announce addresses
--   service.coprocess   long-running programs in place of the frequent commands
--   service.address     parsing of IPv4 and IPv6 addresses
--   service.monitor     health problems
local mk = require "moonkeeper"
local groups = require "service.group"
local probe = require "service.probe"
local rollout = require "service.rollout"
local schema = require "service.schema"
local systemd = require "service.systemd"

local KIND = { name = "service", has_units = true }

-- Taken from the schema rule for `user` that the bundled scripts share.
local check_account = mk.unstable.job.fields({}, { "user" }).user.check

local function check_parts(entry)
  if not entry.addresses and not entry.units then
    return "must have addresses, units or both"
  end
  return schema.find_ttl_error(entry)
end

mk.config.declare({
  services = {
    type = "table",
    required = true,
    min = 1,
    max = 32,
    unique = "name",
    check = schema.find_duplicate,
    items = {
      type = "table",
      check = check_parts,
      fields = schema.fields {
        name = { type = "string", required = true, min = 1, max = 64, format = "name" },
        addresses = {
          type = "table",
          min = 1,
          max = 8,
          items = { type = "table", fields = schema.ADDRESS_FIELDS },
        },
        units = {
          type = "table",
          min = 1,
          max = 32,
          items = { type = "string", check = systemd.find_error },
          check = function()
            return check_account(systemd.USER)
          end,
        },
        host_check = probe.RULE,
        start_ms = { type = "integer", min = 100 },
        stop_ms = { type = "integer", min = 100, max = 86400000, default = 120000 },
      },
    },
  },
}, {
  local_settings = {
    "services.*.addresses.*.interface",
    "services.*.check.http",
    "services.*.check.argv",
    "services.*.host_check.http",
    "services.*.host_check.argv",
  },
})

local function start(entry)
  return groups.start(KIND, "the service " .. entry.name, entry)
end

mk.unstable.job.claim(function()
  local claims = {}
  for i, entry in ipairs(mk.config.get "services") do
    claims[i] = {
      title = "the singleton service/" .. entry.name,
      remedy = "Change the name of the service. To move the service to this app, use --trial 0",
      can_share = true,
    }
  end
  return claims
end)

groups.open(KIND)
mk.config.reconcile(
  "services",
  { check = rollout.validate, start = start, stop = groups.stop, place = groups.place }
)
