-- Each node draws serial numbers from a counter. Bug: another node can write between the read and
-- the write.
local mk = require "moonkeeper"
local is_corrected = mk.config.get "is_corrected"

mk.task.spawn(function()
  mk.task.sleep(1000 * tonumber(mk.info().id:sub(2)))
  while true do
    local value, err, record = mk.kv.get "serial"
    if not err then
      local opts = is_corrected and { if_version = record and record.version or 0 } or nil
      local serial = (value or 0) + 1
      if mk.kv.set("serial", serial, opts) then
        mk.exec.run { "label", tostring(serial) }
      end
    end
    mk.task.sleep(6000)
  end
end)
