-- Takes two locks in opposite orders when the key "go" is written. Fails late if the key "slow"
-- exists.
local mk = require "moonkeeper"

if mk.kv.get "slow" then
  mk.task.sleep(6000)
  error "no database"
end

local was_restarted = mk.kv.get "go" -- The interrupted calls are then repeated.

for first, second in pairs { a = "b", b = "a" } do
  mk.on("commit", function(ev)
    if ev.args.key ~= "go" or was_restarted then
      return
    end
    mk.lock.with(first, function()
      mk.task.sleep(200)
      mk.lock.with(second, function() end)
    end)
  end, { name = first, machine = "kv", cmd = "set" })
end

mk.command("tickets", function()
  return #assert(mk.kv.list "lock/")
end, { help = "Count the holders and waiters of all locks", read_only = true })
