-- Compare-and-swap through the etcd API: no increment is lost or applied twice, and an error that
-- says nothing about the outcome is never reported as a failed comparison.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

local KEY = mk.base64.encode "counter"

-- Returns the decoded response, or nil after any error.
local function call(node, path, request)
  local response = node:http("POST", "/v3/" .. path, mk.json.encode(request))
  if not response or response.status ~= 200 then
    return nil
  end
  return mk.json.decode(response.body)
end

local function read(node)
  local range = call(node, "kv/range", { key = KEY })
  if not range then
    return nil
  end
  local record = range.kvs and range.kvs[1]
  if not record then
    return 0, 0
  end
  return tonumber(mk.base64.decode(record.value)), record.mod_revision
end

-- Counts the increments that are known to have been applied, and those whose outcome is unknown.
local function increment(node, counts)
  local confirmed = counts.confirmed
  local value, revision = read(node)
  if not value then
    return
  end
  t.ge(value, confirmed, "a read reflects the confirmed increments")
  local result = call(node, "kv/txn", {
    compare = { { key = KEY, target = "MOD", mod_revision = revision } },
    success = { { request_put = { key = KEY, value = mk.base64.encode(tostring(value + 1)) } } },
  })
  if not result then
    counts.unknown = counts.unknown + 1
  elseif result.succeeded then
    counts.confirmed = counts.confirmed + 1
  end
end

t.it("bundled:etcd applies each successful transaction once", function()
  local c <close> = t.cluster { scripts = { "bundled:etcd" } }
  c:start()
  local counts, clients, is_running = { confirmed = 0, unknown = 0 }, {}, true
  for id, node in ipairs(c:nodes()) do
    clients[id] = mk.task.spawn(function()
      while is_running do
        increment(node, counts)
        c:run_for(math.random(1000))
      end
    end)
  end
  c:explore { for_ms = 10000 }
  c:run_for(3000)
  is_running = false
  for _, client in ipairs(clients) do
    client:join()
  end
  local value = t.ok(read(c:wait_leader()))
  t.gt(counts.confirmed, 0)
  t.ge(value, counts.confirmed)
  t.le(value, counts.confirmed + counts.unknown)
end, { modes = { "sim" } })
