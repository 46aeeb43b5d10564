local mk = require "moonkeeper"

mk.kv.subscribe("ship", "orders/", function(changes)
  for _, change in ipairs(changes) do
    local response, err = mk.http.post("http://shop.example/", { body = change.key })
    if not response or response.status ~= 200 then
      return mk.kv.retry(err or response.status)
    end
  end
end)
