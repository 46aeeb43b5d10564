-- Changes the records of an app's durable timers (api/timer/record.lua) for a purge or a restart.
local core = require "moonkeeper.core"

local PAGE_KEYS = 100 -- fits in one transaction
local LOCAL = { read = "local" }
local RESTART_WAIT_MS = 2000 -- A restart must also work without a quorum.

local timer_keys = {}

-- Applies the operations that make_op(item) returns for the app's records. Returns true on success.
local function change_records(name, make_op, opts)
  local range = { prefix = ("mk.timer/%s/"):format(name), limit = PAGE_KEYS }
  repeat
    local page = core.request("query", "kv", "list", range, LOCAL)
    if not page then
      return false
    end
    local ops = {}
    for _, item in ipairs(page.items) do
      ops[#ops + 1] = make_op(item)
    end
    -- After a conflict, another node has been faster, or a timer is still running there.
    if ops[1] and not core.request("propose", "kv", "txn", { ops = ops }, opts) then
      return false
    end
    range.after = page.next
  until not page.next
  return true
end

-- A local app can take over the name, even on other nodes only. Its records have no version.
local function is_of_local_app(state)
  return type(state) == "table" and state.work ~= nil and state.app_version == nil
end

--- Deletes the records that were last written before a log index. Returns true on success. Each
--- node does that after its own instance of a purged app has stopped, so no late write remains.
function timer_keys.discard(name, before_index)
  return change_records(name, function(item)
    if item.version < before_index and not is_of_local_app(item.value) then
      return { op = "delete", key = item.key, if_version = item.version }
    end
  end, {})
end

--- Lets the timers repeat their failed calls as soon as they next start. Their errors remain.
function timer_keys.end_backoffs(name)
  change_records(name, function(item)
    if type(item.value) == "table" and item.value.backoff then
      item.value.backoff = nil
      return { op = "set", key = item.key, value = item.value, if_version = item.version }
    end
  end, { timeout_ms = RESTART_WAIT_MS })
end

return timer_keys
