-- Accepts orders on every node, ships them from one node, logs a daily digest, and lets each host
-- print a banner. The shipping is a singleton, so that an outage of the parcel service causes no
-- elections.
--
--   $ moonkeeper dev
--   $ moonkeeper apps deploy shop shop.lua --config settings.lua --trial 0
--   ...
--   $ moonkeeper apps call shop last
--   none
local mk = require "moonkeeper"

local settings = mk.config.declare { url = { type = "string", required = true } }

mk.http.route("PUT", "/orders/:id", function(request)
  -- Version 0 means that the key must not exist.
  local _, err = mk.kv.set(
    "open/" .. request.params.id,
    { item = request.body },
    { if_version = 0 }
  )
  if not err then
    return { status = 201, json = { id = request.params.id } }
  end
  return { status = err.code == "conflict" and 409 or 503, body = err.message }
end)

mk.singleton("ship", function()
  while true do
    for _, order in ipairs(assert(mk.kv.list "open/")) do -- each has key, value and version
      -- A crash repeats the request, so the server must recognize its key.
      local response = mk.http.post(
        settings.url,
        { json = order.value, headers = { ["idempotency-key"] = order.key }, check = true }
      )
      assert(mk.kv.txn { -- rejected if another node has taken over
        { op = "delete", key = order.key },
        { op = "set", key = "last", value = assert(mk.json.decode(response.body)).parcel },
      })
      mk.log.info("shipped", { order = order.key })
      mk.metrics.counter("shipped_total"):add()
    end
    mk.task.sleep(1000)
  end
end)

mk.while_leader("digest", function()
  -- The name keeps the timer's due time through elections, restarts and deployments.
  mk.timer.every(24 * 3600 * 1000, function()
    mk.log.info("daily digest", { open = assert(mk.kv.count "open/") })
  end, { durable = "digest" })
end)

mk.task.spawn(function() -- follow never returns
  mk.kv.follow("banner/", function(name, value)
    -- One call without a name follows the existing keys. A deleted key has a nil value.
    if name then
      mk.exec.run({ "show", name, value or "" }, { timeout_ms = 5000, check = true })
    end
  end)
end)

mk.command("last", function() -- moonkeeper apps call shop last
  local parcel, err = mk.kv.get "last" -- A missing key yields nil without an error.
  if err then
    return nil, err
  end
  return parcel or "none"
end, { help = "Show the latest parcel", read_only = true })

mk.health.monitor(function() -- returns the problems that moonkeeper status shows
  local count = mk.kv.count "open/"
  if not count then
    return nil -- keeps the previous problems
  end
  if count == 0 then
    return {}
  end
  return { backlog = { cause = "orders are waiting", after_ms = 30000 } }
end)
