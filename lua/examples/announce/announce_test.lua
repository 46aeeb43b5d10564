-- Run in this directory: moonkeeper test announce_test.lua
local t = require "moonkeeper.test"
local dns = require "dns"

t.requires "sim"

local KEY = { name = "moonkeeper", secret = "secret" }
local CONFIG = {
  server = "ns.example:53",
  zone = "example",
  name = "leader.example",
  key_name = KEY.name,
  key = "c2VjcmV0",
  addresses = { n1 = "10.0.0.1", n2 = "10.0.0.2", n3 = "10.0.0.3" },
}

-- Applies an update to the zone, which is { token, node }, and returns the response code.
local function update(zone, request)
  local condition = request.first[1]
  if zone.token ~= (condition.class == dns.IN and condition.data or nil) then
    return 8 -- NXRRSET
  end
  local token = request.second[4].data
  local previous = tonumber((zone.token or " 0"):sub(2))
  t.ge(assert(tonumber(token:sub(2))), assert(previous), "the token never decreases")
  zone.token, zone.node = token, request.second[2].data:byte(4)
  return 0
end

-- Returns a cluster, the zone and its server. The server delays each update by zone.delay_ms.
local function start()
  local c, zone =
    t.cluster { scripts = { "announce.lua" }, config = CONFIG, heartbeat_ms = 300 }, {}
  local server = c:tcp_server(CONFIG.server, function(_, connection)
    local size = connection:receive(2)
    local message = size and connection:receive((string.unpack(">I2", size)))
    if not message then
      return
    end
    local request, mac = assert(dns.verify(KEY, message))
    local code, answers = 0, {}
    if request.flags == dns.UPDATE then
      c:run_for(zone.delay_ms or 0)
      code = update(zone, request)
    elseif zone.token then
      answers = { { "_token.leader.example", dns.TXT, dns.IN, 0, zone.token } }
    end
    local response = dns.encode(request.id, 0x8000 | code, { "example", dns.SOA }, answers, {})
    connection:send(string.pack(">s2", (dns.sign(zone.key or KEY, response, mac))))
  end)
  return c, zone, server
end

local function wait_announced(c, zone)
  c:run_until(function()
    return c:leader() and zone.node == c:leader().id
  end, 30000, "the announcement")
end

local function problems(node)
  local problem = t.ok(node:status()).problems[1]
  return problem and problem.cause
end

t.it("rejects the late update of a former leader", function()
  local c <close>, zone = start()
  zone.delay_ms = 10000
  c:start()
  c:wait_action { kind = "socket", call = "send", point = "effect", nth = 2 }
  c:run_for(1)
  zone.delay_ms = 0
  c:crash(c:leader().id)
  wait_announced(c, zone)
  c:run_for(15000)
  t.eq(zone.node, c:leader().id)
end, { seeds = 3 })

t.it("reports an outage or a forged response, and retries", function()
  local c <close>, zone, server = start()
  server:stop()
  c:start()
  c:run_for(5000)
  t.match(problems(c:leader()), "cannot update leader.example: .*refused")
  zone.key = { name = KEY.name, secret = "guessed" }
  server:start()
  c:run_for(11000)
  t.match(problems(c:leader()), "not signed")
  zone.key = nil
  wait_announced(c, zone)
  c:run_for(1000)
  t.eq(problems(c:leader()), nil)
end)

t.it("names the leader after any faults", function()
  local c <close>, zone = start()
  c:start()
  c:explore { for_ms = 5000 }
  wait_announced(c, zone)
end)
