-- Tests settings of bundled:tasks on a simulated cluster. To test your own, replace `settings`
-- with the name of their file. Run `moonkeeper test tasks_test.lua` in this directory.
local t = require "moonkeeper.test"

local settings = {
  slots = 2,
  kinds = {
    mail = { argv = { "/usr/local/bin/send-mail" }, retries = 5, priority = 10 },
    encode = {
      argv = { "/usr/local/bin/encode", "{id}" },
      labels = { "gpu" },
      timeout_ms = 3600000,
    },
    settle = { argv = { "settle-accounts" }, concurrency = 1 },
  },
}

t.it("retries a mail that fails", function()
  local c <close> = t.cluster { scripts = { "bundled:tasks" }, config = settings }
  c:program("/usr/local/bin/send-mail", { run_ms = 100, code = 1 })
  c:start()
  c:run_for(5000)
  t.eq(c:node(1):http("POST", "/queues/tasks", '{"kind": "mail"}').status, 201)
  c:run_until(function()
    return #c:programs "/usr/local/bin/send-mail" == 2
  end, 60000)
end)
