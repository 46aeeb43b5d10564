-- An operator's orders for the workers, which `moonkeeper workers` writes as control records. An order is
-- { version, is_stopped }. Every new version stops the current process, so a restart needs no field.
local mk = require "moonkeeper"

local RETRY_MS = 100

local orders = {}

local prefix
local stopped = {} -- names of the workers that this node has seen an operator stop
local changes = {} -- events by worker name
local is_reset = {} -- names of the workers whose singleton has been reset since their order was fetched
local observers = {} -- functions by worker name

local function is_stop(record) return type(record) == "table" and record.state == "stopped" end

function orders.start(key_prefix)
  prefix = key_prefix .. "/"
  mk.job.watch_controls("worker/" .. key_prefix, function(name, record)
    if not name then return end
    stopped[name] = is_stop(record) or nil
    if changes[name] then changes[name]:set() end
    if observers[name] then observers[name](stopped[name] ~= nil) end
  end)
  local is_synced = false
  mk.job.watch_controls("singleton/" .. key_prefix, function(key, record)
    local name = is_synced and record and record.reset and key:match "^(.*)/reset$"
    is_synced = is_synced or not key
    if not changes[name] then return end
    is_reset[name] = true
    changes[name]:set()
  end)
end

-- Returns the command line with which an operator gives an order.
function orders.format_command(verb, name)
  local command = ("moonkeeper workers %s %s"):format(verb, name)
  if prefix == "worker/" then return command end
  return ("%s --prefix %s"):format(command, prefix:sub(1, -2))
end

-- Answers from this node's view, which can be out of date.
function orders.is_stopped(name) return stopped[name] ~= nil end

-- Calls fn(is_stopped) now and after each order for the worker. Replaces the previous function, if any.
function orders.observe(name, fn)
  observers[name] = fn
  if fn then fn(stopped[name] ~= nil) end
end

-- Returns the current order. The read is linearizable, so that a new owner never starts a stopped worker.
function orders.fetch(name)
  changes[name] = changes[name] or mk.task.event()
  while true do
    changes[name]:clear()
    is_reset[name] = nil
    local record, version = mk.kv.get(mk.job.control_key("worker", prefix .. name))
    if type(version) ~= "table" then return { version = version or 0, is_stopped = is_stop(record) } end
    mk.task.sleep(RETRY_MS)
  end
end

-- Waits until the order that fetch() last returned has been replaced, or until on_reset(), which is called
-- after `moonkeeper singletons reset`, returns true.
function orders.wait_change(name, order, on_reset)
  repeat
    changes[name]:wait()
  until is_reset[name] and on_reset() or orders.fetch(name).version ~= order.version
end

return orders
