-- Draws serial numbers under a lock. Bug: the write declines the fence, and a holder can lose the
-- lock between its read and its write.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.timer.every(10000, function()
  local opts = { ttl_ms = mk.config.get "ttl_ms", timeout_ms = 8000 }
  local lock <close> = mk.lock.acquire("serial", opts)
  if not lock then
    return
  end
  local value, err = mk.kv.get "serial"
  local serial = (value or 0) + 1
  if not err and mk.kv.set("serial", serial, is_corrected and {} or { fence = false }) then
    mk.http.post("http://shop.example/", { body = tostring(serial), timeout_ms = 2000 })
  end
end)
