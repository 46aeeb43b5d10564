-- Writes 80 MB at once when the key "go" exists, and counts the results in the key "results".
local mk = require "moonkeeper"

mk.task.spawn(function()
  while not mk.kv.get "go" do
    mk.task.sleep(100)
  end
  local value, writers, results = ("x"):rep(1000000), {}, {}
  for i = 1, 80 do
    writers[i] = mk.task.spawn(function()
      local _, err = mk.kv.set("large", value)
      results[err and err.code or "ok"] = (results[err and err.code or "ok"] or 0) + 1
    end)
  end
  for _, writer in ipairs(writers) do
    writer:join()
  end
  mk.kv.set("results", results)
end)
