-- Follows the control records that `moonkeeper services` writes:
--
--   service/NAME           { state = "stopped" } while the service must not run
--   service/NAME/restart   { token }: the holder with this fencing token must restart the service
local mk = require "moonkeeper"

local orders = { loaded = mk.task.event() } -- set when the existing records are known

local records = {}

function orders.is_stopped(group) return (records[group.name] or {}).state == "stopped" end

--- Returns true if the holder with this token must stop the group.
function orders.interrupts(group, token)
  return orders.is_stopped(group) or (records[group.name .. "/restart"] or {}).token == token
end

--- Calls on_change(name) whenever the orders for a service have changed.
function orders.watch(on_change)
  mk.job.watch_controls("service", function(key, record)
    if not key then return orders.loaded:set() end
    records[key] = record
    on_change(key:match "^[^/]*")
  end)
end

return orders
