-- Deletes the keys under trash/, unless they have changed since they were listed.
--
--   moonkeeper apps deploy sweep sweep.lua
local mk = require "moonkeeper"

mk.while_leader("sweep", function()
  while true do
    for _, item in ipairs(assert(mk.kv.list "trash/")) do
      assert(mk.kv.delete(item.key, { if_version = item.version }))
    end
    mk.task.sleep(1000)
  end
end)
