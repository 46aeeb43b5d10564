-- The loop passes this scenario, and the hook fails it:
--
--   $ moonkeeper test address_test.lua
--   ...1 passed, 0 failed...
--   $ sed s/address.lua/address_hook.lua/ address_test.lua > hook_test.lua
--   $ moonkeeper test hook_test.lua
--   hook_test.lua
--     FAIL  leaves the address on the leader
--   ...the leader has the address...
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.it("leaves the address on the leader", function()
  local c <close> = t.cluster { scripts = { "address.lua" } }
  local host, pending = "none", 0
  c:http_server("https://cloud.example/", function(_, request)
    if request.method == "POST" then
      pending = pending + 1
      c:run_for(math.random(500, 8000)) -- The move completes even if its sender has crashed.
      host, pending = mk.json.decode(request.body).host, pending - 1
    end
    return { body = mk.json.encode { host = host } }
  end)
  local function check()
    c:run_until(function()
      return pending == 0 and host == "n" .. c:wait_leader().id
    end, 60000, "the leader has the address")
  end
  c:start()
  for _ = 1, 6 do
    check()
    t.ok(c:transfer())
    c:run_for(300) -- The new leader sends its request, and then crashes.
    c:crash(c:wait_leader().id, { auto_restart = true })
    c:run_for(3000)
  end
  check()
  t.ok(c:transfer())
  c:explore { for_ms = 10000, runs = 8 } -- includes requests that arrive after their timeout
  c:run_for(60000)
  check()
end, { timeout_ms = 600000 })
