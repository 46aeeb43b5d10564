-- Points a DNS name at the leader. A late update from a former leader cannot undo that. See
-- README.md.
local mk = require "moonkeeper"
local dns = require "dns"

local RETRY_BASE_MS = 100
local RETRY_MAX_MS = 10000

-- Returns the four bytes of an address, or nil if the text is not one.
local function parse_ipv4(text)
  local ok, bytes = pcall(string.char, text:match "^(%d+)%.(%d+)%.(%d+)%.(%d+)$")
  if not ok then
    return nil
  end
  return bytes
end

local config = mk.config.declare {
  server = { type = "string", required = true }, -- "host:port" of the zone's primary server
  zone = { type = "string", required = true },
  name = { type = "string", required = true },
  ttl_s = { type = "integer", min = 0, default = 5 },
  key_name = { type = "string", required = true },
  key = {
    type = "string",
    required = true,
    check = function(text)
      if not mk.base64.decode(text) then
        return "must be in base64"
      end
      return nil
    end,
  },
  addresses = {
    type = "table",
    required = true,
    values = {
      type = "string", -- by node ID
      check = function(text)
        if not parse_ipv4(text) then
          return "must be an IPv4 address"
        end
        return nil
      end,
    },
  },
}

local KEY = { name = config.key_name, secret = mk.base64.decode(config.key) }
-- a TXT record with the fencing token of the last update
local TOKEN_NAME = "_token." .. config.name

-- DNS cannot compare numbers, but an update can require that a record is unchanged. We therefore
-- read the token, and replace it together with the address only if it is still the same. Raises an
-- error on failure.
local function announce(token)
  local address = assert(config.addresses[mk.info().id], "`addresses` has no entry for this node")
  local code, answers = dns.ask(config.server, KEY, dns.QUERY, { TOKEN_NAME, dns.TXT }, {}, {})
  if code ~= "NOERROR" and code ~= "NXDOMAIN" then
    error("the query failed with " .. code, 0)
  end

  local unchanged = { TOKEN_NAME, dns.TXT, dns.NONE } -- The record must not exist.
  if answers[1] and answers[1].type == dns.TXT then
    local stored = tonumber(answers[1].data:sub(2)) -- The first byte is the length of the text.
    if not stored or stored > token then
      error(TOKEN_NAME .. " has a newer or invalid token", 0)
    end
    unchanged = { TOKEN_NAME, dns.TXT, dns.IN, 0, answers[1].data }
  end
  -- If the name were an alias, the server would silently ignore the address.
  local no_alias = { config.name, dns.CNAME, dns.NONE }
  local prerequisites = { unchanged, no_alias }
  local updates = {
    { config.name, dns.A, dns.ANY }, -- The class ANY deletes.
    { config.name, dns.A, dns.IN, config.ttl_s, parse_ipv4(address) },
    { TOKEN_NAME, dns.TXT, dns.ANY },
    { TOKEN_NAME, dns.TXT, dns.IN, 0, string.pack("s1", tostring(token)) },
  }
  code = dns.ask(config.server, KEY, dns.UPDATE, { config.zone, dns.SOA }, prerequisites, updates)
  if code ~= "NOERROR" then
    error("the update failed with " .. code, 0)
  end
end

mk.while_leader("announce", function(lead)
  mk.task.defer(function()
    mk.health.clear "dns"
  end)
  for attempt = 1, math.huge do
    local ok, err = mk.task.try(announce, lead.token)
    if ok then
      return mk.log.info("announced the leader", { name = config.name })
    end
    mk.health.report("dns", {
      cause = ("cannot update %s: %s"):format(config.name, err),
      remedy = "Check the DNS server and the settings of the app",
    })
    mk.task.sleep(math.min(RETRY_BASE_MS * 2 ^ attempt, RETRY_MAX_MS))
  end
end)
