-- Posts each batch of the subscription "orders" to a server. It is retried unless the status
-- is 200.
local mk = require "moonkeeper"

mk.kv.subscribe("orders", "o/", function(changes)
  for _, change in ipairs(changes) do
    change.err = change.err and change.err.code
  end
  local response = assert(mk.http.post("http://sink.example/", { body = mk.json.encode(changes) }))
  if response.status ~= 200 then
    return mk.kv.retry "the sink is unavailable"
  end
  if changes[1].value == "echo" then
    assert(mk.kv.create("o/echo/", "reply"))
  end
end, mk.config.get "options")
