-- Deletes the records of a purged app's durable timers (api/timer/record.lua). Each node does that
-- after its own instance of the app has stopped, so no late write remains.
local core = require "moonkeeper.core"

local PAGE_KEYS = 100 -- fits in one transaction
local LOCAL = { read = "local" }

local timer_keys = {}

-- A local app can take over the name, even on other nodes only. Its records have no version.
local function is_of_local_app(state)
  return type(state) == "table" and state.work ~= nil and state.app_version == nil
end

--- Deletes the records that were last written before a log index. Returns true on success.
function timer_keys.discard(name, before_index)
  local range = { prefix = ("mk.timer/%s/"):format(name), limit = PAGE_KEYS }
  repeat
    local page = core.request("query", "kv", "list", range, LOCAL)
    if not page then
      return false
    end
    local ops = {}
    for _, item in ipairs(page.items) do
      if item.version < before_index and not is_of_local_app(item.value) then
        ops[#ops + 1] = { op = "delete", key = item.key, if_version = item.version }
      end
    end
    -- After a conflict, another node has been faster, or a timer is still running there.
    if ops[1] and not core.request("propose", "kv", "txn", { ops = ops }, {}) then
      return false
    end
    range.after = page.next
  until not page.next
  return true
end

return timer_keys
