-- mk.kv.follow: mirrors the keys under a prefix, hiding gaps and failures of the underlying watch.
--
-- Each new watch, and each gap, starts with a listing of all keys. The script's function is called
-- only for the differences between that listing and the keys that it has received. A failed call is
-- repeated until it succeeds or its key changes again.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local feedback = require "moonkeeper.util.feedback"
local names = require "moonkeeper.util.names"
local open_watch = require "moonkeeper.api.watch"

local RETRY_MS = 500
local DECODE_VALUES <const> = false
local OMIT_PREVIOUS <const> = true
local LISTING = false -- The retrier identifies the call fn(nil), which ends a listing, by this key.

-- Returns the names that were delivered earlier, but are missing from a complete listing.
local function list_deleted(versions, listed)
  local deleted = {}
  for name in pairs(versions) do
    if not listed[name] then
      deleted[#deleted + 1] = name
    end
  end
  return deleted
end

-- The calls share a task, so their deferred functions accumulate until `follow` ends. One such call
-- may be a deliberate setup, but a second one is reported.
---@class follow.DeferCheck
---@field fn function The script's function.
---@field defers integer Number of the task's deferred functions after the previous call.
---@field calls integer Number of calls that have changed that number.
---@field key string? Key of the health problem, once it is reported.
local DeferCheck = {}
DeferCheck.__index = DeferCheck

local function new_defer_check(fn)
  return setmetatable({ fn = fn, defers = core.count_defers(), calls = 0 }, DeferCheck)
end

function DeferCheck:after_call()
  local defers = core.count_defers()
  if defers == self.defers then
    return
  end
  self.defers = defers
  self.calls = self.calls + 1
  if self.calls == 2 then
    local line = core.locate(self.fn)
    self.key = "follow:" .. line
    core.health.report(self.key, {
      severity = "warning",
      cause = ("the function at %s keeps using mk.task.defer, "):format(line)
        .. "but its deferred functions run only when mk.kv.follow ends",
      remedy = "To run them after each call, wrap the body of the function in mk.task.scope",
    })
  end
end

function DeferCheck:__close()
  if self.key then
    core.health.clear(self.key)
  end
end

-- Returns a function that returns a table, or a copy of it in later calls. A failed call of the
-- script's function may have changed the table that it received. `change` is the encoded change
-- that contains the table, or false.
local function new_table_source(value, change)
  local encoded = not change and core.msgpack.encode(value)
  local is_taken = false
  return function()
    if not is_taken then
      is_taken = true
      return value
    elseif change then
      return assert(core.decode_event(change, DECODE_VALUES, OMIT_PREVIOUS)).value
    end
    return (core.msgpack.decode(encoded))
  end
end

-- Returns a function that calls the script's function for a key, or with a nil name for the end of
-- a listing. Its `get_table` replaces a value that is a table.
local function wrap_script(fn)
  return function(name, value, version, get_table)
    local result, err
    if name then
      result, err = fn(name, get_table and get_table() or value, version)
    else
      result, err = fn(nil)
    end
    if result then
      core.check_examined(result, err)
    end
    return result, err
  end
end

-- Delivers events until the watch fails. `versions` has the last delivered version of each name.
---@param retrier callback.Retrier
---@param detector feedback.Detector Reports a function that keeps triggering itself with its writes.
local function deliver(prefix, retrier, detector, defer_check, versions)
  local watch <close>, err = open_watch(prefix, { initial = true })
  if not watch then
    error(err, 0)
  end
  watch:set_options { omits_previous = OMIT_PREVIOUS }
  local listed = {} -- names in the current listing; nil after the listing is complete
  local function update(name, value, version)
    if versions[name] == version then
      return
    end
    versions[name] = version
    local get_table = type(value) == "table" and new_table_source(value, watch.last_change)
    -- The name is both the retrier's key and fn's first argument.
    retrier:call(name, name, value, version, get_table)
    defer_check:after_call()
  end
  while true do
    if listed then
      -- If the last listing's fn(nil) has failed, repeating it now would end this listing too
      -- early.
      retrier:forget(LISTING)
    end
    -- Repetitions and changes alternate, so that neither can hold up the other.
    local next_retry_in_ms = retrier:retry()
    if next_retry_in_ms then
      defer_check:after_call()
    end
    local event, watch_err = watch:next(next_retry_in_ms)
    if not event then
      local is_retry_due = watch_err and watch_err.code == "timeout"
      if not is_retry_due then
        return -- The watch has failed or is closed.
      end
    elseif event.type == "gap" then
      listed = {}
    elseif event.type == "synced" then
      for _, name in ipairs(list_deleted(versions, listed)) do
        update(name, nil, nil) -- A deletion has no value or version.
      end
      listed = nil
      retrier:call(LISTING, nil)
      defer_check:after_call()
    else
      local name = event.key:sub(#prefix + 1)
      if listed then
        listed[name] = true
      end
      detector:begin_single_call(name, event.index)
      update(name, event.value, event.version)
    end
  end
end

--- Runs forever. Calls fn(name, value, version) for each existing key and each change, where `name`
--- is the key without the prefix. A deletion has no value or version. Calls fn(nil) at the end of
--- each listing.
return function(prefix, fn, opts)
  if type(prefix) ~= "string" or type(fn) ~= "function" then
    error("follow(prefix, fn): a string and a function are required", 2)
  end
  names.refuse_options(opts, "follow(prefix, fn)", "remove them, or use mk.kv.watch", 2)
  local versions = {}
  local retrier <close> = callback.retrier("watch of " .. prefix, fn, nil, wrap_script(fn))
  local detector <close> = feedback.new(fn)
  local defer_check <close> = new_defer_check(fn)
  while true do
    deliver(prefix, retrier, detector, defer_check, versions)
    core.sleep(RETRY_MS)
  end
end
