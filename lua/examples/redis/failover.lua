-- Keeps one Redis server the primary, makes the others its replicas, and gives it a virtual IP address.
-- Every node manages the server on its own host. See README.md.
local mk = require "moonkeeper"
local new_client = require "redis"

local config = mk.config.declare {
  address = { type = "string", required = true }, -- with a prefix length
  interface = { type = "string", required = true },
  port = { type = "integer", min = 1, max = 65535, default = 6379 },
  password = { type = "string" },
  ttl_ms = { type = "integer", min = 3000, default = 5000 },
}

local PRIMARY = "redis/primary" -- in moonkeeper: { node, host } of the latest primary
local EPOCH = "moonkeeper:epoch" -- in Redis: the fencing token of the primary that the data comes from
local ip = config.address:match "^[^/]*"
local REMOVE_ADDRESS = { "ip", "address", "flush", "dev", config.interface, "to", ip }
local ANNOUNCE = { "sh", "-c", '"$MOONKEEPER_PROGRAM" announce "$@"', "announce", ip, config.interface }

-- A replica of port 0 rejects writes and keeps its data. A server that is down or loading is one as well.
local DEMOTE = { "sh", "-c", [[
  reply=$(redis-cli -h 127.0.0.1 -p "$1" REPLICAOF 127.0.0.1 0 2>&1)
  case $reply in OK* | *LOADING* | *"Connection refused"*) ;; *) echo "$reply" >&2; exit 1 ;; esac]],
  "demote", tostring(config.port) }

local function connect(timeout_ms) return new_client(config.port, config.password, timeout_ms or 1000) end

local function run(argv)
  local result, err = mk.exec.run(argv, { timeout_ms = 1000 })
  if result and result.code == 0 then return true end
  return nil, ("cannot run %s: %s"):format(argv[1], err or result.stderr)
end

-- ---- the primary ---------------------------------------------------------------------------------

-- Promoting a server that has restarted without its data would erase the data of the others.
local function has_data(redis)
  local epoch, err = redis:call("GET", EPOCH)
  if epoch ~= false then return epoch, err end
  local primary, failure = mk.kv.get(PRIMARY, { read = "local" })
  if primary or failure then return nil, "Redis has not received the data of the primary" end
  return true
end

-- Returns the reason why this host can no longer be the primary.
local function lead(held)
  -- The cleanup runs in reverse order, so clients lose the address before the server is demoted.
  mk.exec.defer(DEMOTE, { env = { REDISCLI_AUTH = config.password }, timeout_ms = 300 })
  mk.exec.defer(REMOVE_ADDRESS)

  local redis = connect(3000)
  local host = mk.info().addr:match "^%[?(.-)%]?:%d+$"
  local ok, err = has_data(redis)
  if ok then ok, err = redis:call("REPLICAOF", "NO", "ONE") end
  if ok then ok, err = redis:call("SET", EPOCH, held.token) end
  if ok then ok, err = mk.kv.set(PRIMARY, { node = mk.info().id, host = host }, { fence = held }) end
  if ok then ok, err = run { "ip", "address", "replace", config.address, "dev", config.interface } end
  if ok then ok, err = run(ANNOUNCE) end
  while ok ~= nil do
    -- This command blocks for two seconds, but fails at once if the server exits or is demoted.
    ok, err = redis:call("BLPOP", "moonkeeper:unused", 2)
    if ok ~= nil then ok, err = redis:call("SET", EPOCH, held.token) end -- FLUSHALL may have deleted it.
  end
  return tostring(err)
end

local singleton
local checker, is_clean = connect(), false

local function check()
  local err
  if not is_clean then is_clean, err = run(REMOVE_ADDRESS) end -- It may be left over from a killed guardian.
  if not is_clean then return false, err end
  if singleton:held() then return checker:call "PING" end
  return has_data(checker)
end

-- A former primary can have the highest offset, but its writes since the failover are void.
local function rank()
  local redis = connect() -- Calls of this function can overlap.
  local epoch, info = redis:call("GET", EPOCH), redis:replication()
  if epoch == nil or not info then return nil end
  return { tonumber(epoch or 0), tonumber(info.master_repl_offset) }
end

singleton = mk.singleton("redis", function(held) held:fail(lead(held)) end,
  { check = check, rank = rank, ttl_ms = config.ttl_ms, renew_ms = config.ttl_ms // 5, grace_ms = 100 })

-- ---- the replicas --------------------------------------------------------------------------------

local follower = connect()

mk.health.monitor(function()
  local primary, info = mk.kv.get(PRIMARY, { read = "local" }), follower:replication()
  if not primary or not info or singleton:held() then return {} end -- check() reports a server that is down.
  local host, port = primary.host, config.port
  if primary.node == mk.info().id then host, port = "127.0.0.1", 0 end -- No successor is known yet.
  local ok, err = true, "the link is down"
  if info.master_host ~= host or tonumber(info.master_port) ~= port then
    ok, err = follower:call("REPLICAOF", host, port)
  end
  if ok and info.master_link_status == "up" then return {} end
  return { replica = { severity = "warning", after_ms = 30000, remedy = "see the log of Redis",
    cause = ("Redis does not replicate from %s: %s"):format(primary.node, err or "connecting") } }
end, { prefix = PRIMARY })
