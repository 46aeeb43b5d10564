-- Moves money between two accounts. Bug: the two writes are not atomic.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

local function set(key, value, lead)
  repeat
  until mk.kv.set(key, value, { fence = lead })
end

mk.while_leader("move", function(lead)
  while true do
    local accounts = assert(mk.kv.list "account/")
    local from, to = accounts[1], accounts[2]
    if to and is_corrected then
      assert(mk.kv.txn({
        { op = "set", key = from.key, value = from.value - 1 },
        { op = "set", key = to.key, value = to.value + 1 },
      }, { fence = lead }))
    elseif to then
      set(from.key, from.value - 1, lead)
      set(to.key, to.value + 1, lead)
    end
    mk.task.sleep(5000)
  end
end)
