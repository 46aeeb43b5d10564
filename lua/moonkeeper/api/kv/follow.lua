-- mk.kv.follow: mirrors the keys under a prefix, hiding gaps and failures of the underlying watch.
--
-- Each new watch, and each gap, starts with a listing of all keys. The script's function is called only for
-- the differences between that listing and what it has already received. A failed call is repeated until it
-- succeeds or its key changes again.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local feedback = require "moonkeeper.util.feedback"
local open_watch = require "moonkeeper.api.watch"

local RETRY_MS = 500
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

-- Delivers events until the watch fails. `versions` has the last delivered version of each name.
---@param retrier callback.Retrier
---@param detector feedback.Detector
local function deliver(prefix, retrier, detector, versions)
  local watch <close>, err = open_watch(prefix, { initial = true })
  if not watch then
    error(err, 0)
  end
  local listed = {} -- names in the current listing; nil after the listing has ended
  local function update(name, value, version)
    if versions[name] == version then
      return
    end
    versions[name] = version
    retrier:call(name, name, value, version)
  end
  while true do
    if listed then
      -- If the last listing's fn(nil) has failed, repeating it now would end this listing too early.
      retrier:forget(LISTING)
    end
    -- Repetitions and changes alternate, so that neither can hold up the other.
    local next_retry_in_ms = retrier:retry()
    local event, watch_err = watch:next(next_retry_in_ms)
    if not event then
      if not watch_err or watch_err.code ~= "timeout" then
        return
      end
    elseif event.type == "gap" then
      listed = {}
    elseif event.type == "synced" then
      for _, name in ipairs(list_deleted(versions, listed)) do
        update(name, nil, nil) -- A deletion has no value or version.
      end
      listed = nil
      retrier:call(LISTING, nil)
    else
      local name = event.key:sub(#prefix + 1)
      if listed then
        listed[name] = true
      end
      detector:begin_call()
      detector:receive(name, event.index)
      update(name, event.value, event.version)
    end
  end
end

--- Runs forever. Calls fn(name, value, version) for each existing key and each change, where `name` is the
--- key without the prefix. A deletion has no value or version. Calls fn(nil) at the end of each listing.
return function(prefix, fn)
  if type(prefix) ~= "string" or type(fn) ~= "function" then
    error("follow(prefix, fn): a string and a function are required", 2)
  end
  local versions = {}
  local retrier <close> = callback.retrier("watch of " .. prefix, fn)
  local detector <close> = feedback.new(fn)
  while true do
    deliver(prefix, retrier, detector, versions)
    core.sleep(RETRY_MS)
  end
end
