-- Run in this directory: moonkeeper test failover_test.lua
local t = require "moonkeeper.test"

t.requires "sim"

local CONFIG = { address = "10.0.0.100/24", interface = "eth0" }

local function read_command(connection)
  local header, words = connection:receive(), {}
  for i = 1, header and tonumber(header:sub(2)) or 0 do
    connection:receive() -- the length
    words[i] = connection:receive()
  end
  return words[1] and words
end

local function bulk(text)
  return text and ("$%d\r\n%s\r\n"):format(#text, text) or "$-1\r\n"
end

-- A server is { host, port, epoch, offset, has_address, link_down_s, is_down, is_full, is_frozen }.
-- It is a primary if it has no host, and does not replicate while it is frozen.
local function execute(c, servers, server, words)
  local name = words[1]
  if name == "REPLICAOF" then
    server.host, server.port = words[2] ~= "NO" and words[2] or nil, words[3]
    return "+OK\r\n"
  end
  if name == "GET" then
    return bulk(server.epoch)
  end
  if name == "DBSIZE" then
    return ":1\r\n"
  end
  if name == "INFO" then
    return bulk(
      ("role:%s\r\nmaster_host:%s\r\nmaster_port:%s\r\nmaster_repl_offset:%d\r\n%s"):format(
        server.host and "slave" or "master",
        server.host or "",
        server.port or "",
        server.offset,
        server.link_down_s and "master_link_down_since_seconds:" .. server.link_down_s or ""
      )
    )
  end
  if name == "SET" then
    if server.host or server.is_full then
      return "-the write is refused\r\n"
    end
    server.epoch = words[3]
    return "+OK\r\n"
  end
  c:run_for(500) -- WAIT and XREAD block.
  if name == "XREAD" then
    return "*-1\r\n"
  end
  for _, other in ipairs(servers) do
    if other ~= server and other.epoch == server.epoch then
      return ":1\r\n"
    end
  end
  return ":0\r\n"
end

local function find_primary(servers)
  for id, server in ipairs(servers) do
    if server.has_address and not server.host then
      return id, server
    end
  end
end

-- Returns a cluster with a model of Redis and of `ip`, and the servers.
local function start()
  local c, servers =
    t.cluster { scripts = { "failover.lua" }, config = CONFIG, heartbeat_ms = 300 }, {}
  for id = 1, 3 do
    servers[id] = { host = "127.0.0.1", port = "0", offset = 0 }
  end
  c:tcp_server("127.0.0.1:6379", function(node, connection)
    local server = servers[node.id]
    for words in read_command, connection do
      local upstream = server.host and servers[tonumber(server.host:match "^10.0.0.(%d)" or 0)]
      if upstream and not upstream.host and not server.is_frozen then
        server.epoch, server.offset = upstream.epoch, upstream.offset
      end
      local reply = execute(c, servers, server, words)
      if server.is_down then
        return
      end
      connection:send(reply)
    end
  end)
  c:program("sh", function(node, argv)
    if argv[4] == "demote" then
      servers[node.id].host, servers[node.id].port = "127.0.0.1", "0"
    end
  end)
  c:program("ip", function(node, argv)
    servers[node.id].has_address = argv[3] == "replace"
    for id, other in ipairs(argv[3] == "replace" and servers or {}) do
      -- A power loss removes the address without a call of `ip`.
      local has_lost_power = c:node(id).power_lost_ms ~= nil
      t.ok(
        id == node.id or not other.has_address or has_lost_power,
        "only one host has the address"
      )
      if id ~= node.id then
        other.has_address = false
      end
    end
  end)
  c:start()
  return c, servers
end

-- Waits until one server is the primary and the others replicate from it. Returns its number.
local function wait_steady(c, servers)
  return c:run_until(function()
    c:run_for(100)
    local id, primary = find_primary(servers)
    for _, other in ipairs(servers) do
      local follows = primary and other.host == "10.0.0." .. id
      if other ~= primary and not (follows and other.epoch == primary.epoch) then
        return nil
      end
    end
    return id
  end, 120000, "one primary with two replicas")
end

t.it("promotes the replica with the highest offset", function()
  local c <close>, servers = start()
  local old = wait_steady(c, servers)
  local behind, ahead = old % 3 + 1, (old + 1) % 3 + 1
  c:run_for(3000)
  servers[old].is_down = true
  for id, offset in pairs { [behind] = 100, [ahead] = 200 } do
    servers[id].offset, servers[id].is_frozen = offset, true
  end
  c:run_for(1000)
  t.eq(find_primary(servers), ahead)
  servers[old].is_down, servers[behind].is_frozen = false, false
  t.eq(wait_steady(c, servers), ahead)
end, { seeds = 10 })

t.it("prefers current data to the void writes of a former primary", function()
  local c <close>, servers = start()
  local old = wait_steady(c, servers)
  c:run_for(3000)
  servers[old].offset = 9000
  for id = 1, 3 do
    servers[id].is_frozen = true
  end
  c:crash(old)
  c:run_for(1000)
  local second = find_primary(servers)
  t.ok(servers[old].host, "the cleanup has demoted the old primary")
  local third = 6 - old - second
  servers[third].is_frozen = false
  c:restart(old)
  c:run_for(5000)
  servers[second].is_down = true
  c:run_for(1000)
  t.eq(find_primary(servers), third)
end, { seeds = 3 })

t.it("does not promote a server with old data until the operator accepts it", function()
  local c <close>, servers = start()
  wait_steady(c, servers)
  c:run_for(3000)
  for _, server in ipairs(servers) do
    server.host, server.port, server.epoch = "127.0.0.1", "0", "1"
  end
  c:run_for(20000)
  t.eq(find_primary(servers), nil)
  t.ok(c:propose("kv", "delete", { key = "redis/epoch" }))
  wait_steady(c, servers)
end, { timeout_ms = 200000 })

t.it("keeps a primary that refuses writes, and reports a replica without a link", function()
  local c <close>, servers = start()
  local primary = wait_steady(c, servers)
  local replica = primary % 3 + 1
  servers[primary].is_full, servers[replica].link_down_s = true, 60
  c:run_for(25000)
  t.eq(find_primary(servers), primary)
  t.match(t.ok(c:node(replica):status()).problems[1].cause, "does not replicate")
end)

t.it("has one primary after any faults", function()
  local c <close>, servers = start()
  wait_steady(c, servers)
  c:explore { for_ms = 8000 }
  c:run_for(10000) -- The lease of a failed holder may still have to expire.
  local primary = wait_steady(c, servers)
  c:run_for(5000)
  t.eq(find_primary(servers), primary, "the primary stays in place")
end, { timeout_ms = 300000 })
