-- Keeps one running instance for each named entry in a list (mk.config.reconcile).
local callback = require "moonkeeper.callback"
local core = require "moonkeeper.core"
local task = require "moonkeeper.task"

local PLACEMENT = { "nodes", "labels", "prefer" }
local ENTRIES_PER_YIELD = 200 -- A long list must not exhaust the CPU time limit of a task.

local Reconciler = {}
Reconciler.__index = Reconciler

-- The actions receive copies of the entries, so that modifications made by an action are not mistaken for
-- configuration changes.
function Reconciler:start(name, encoded)
  self.running[name] = {
    encoded = encoded,
    instance = callback.call(self.actions.start, core.msgpack.decode(encoded)),
  }
end

-- Returns true if only the placement has changed, and the instance has adopted the new one.
function Reconciler:try_place(running, encoded)
  if not self.actions.place then
    return false
  end
  local old, new, placement = core.msgpack.decode(running.encoded), core.msgpack.decode(encoded), {}
  for _, field in ipairs(PLACEMENT) do
    placement[field], old[field], new[field] = new[field], nil, nil
  end
  if core.msgpack.encode(old) ~= core.msgpack.encode(new) then
    return false
  end
  if not callback.call(self.actions.place, running.instance, placement) then
    return false
  end
  running.encoded = encoded
  return true
end

-- Returns the names of the instances that must stop, in order. `wanted` maps names to encoded entries.
function Reconciler:list_obsolete(wanted)
  local obsolete = {}
  for name, running in pairs(self.running) do
    local must_restart = wanted[name] ~= running.encoded and not self.actions.update
    if not wanted[name] or must_restart and not self:try_place(running, wanted[name]) then
      obsolete[#obsolete + 1] = name
    end
  end
  table.sort(obsolete)
  return obsolete
end

-- Begins to stop the obsolete instances concurrently. Returns their progress as { pending, removals, changed,
-- err }: the set of the names that are still stopping, how many of those were removed, an event, and the
-- first error.
function Reconciler:stop_obsolete(wanted)
  local stops = { pending = {}, removals = 0, changed = task.event() }
  for _, name in ipairs(self:list_obsolete(wanted)) do
    local instance, is_removed = self.running[name].instance, not wanted[name]
    self.running[name], stops.pending[name] = nil, true
    if is_removed then
      stops.removals = stops.removals + 1
    end
    core.spawn(function()
      local ok, err = pcall(callback.call, self.actions.stop, instance, is_removed)
      if not ok then
        stops.err = stops.err or err
      end
      if is_removed then
        stops.removals = stops.removals - 1
      end
      stops.pending[name] = nil
      stops.changed:set()
    end)
  end
  return stops
end

-- Starts or updates each entry as soon as possible. A restarted entry waits only for its own instance. The
-- others wait for all removals, because a new entry may be a removed one under another name.
function Reconciler:start_wanted(waiting, wanted, stops)
  local restarts = {}
  for name in pairs(stops.pending) do
    restarts[name] = true
  end
  while #waiting > 0 and not stops.err do
    stops.changed:clear()
    local remaining = {}
    for i, name in ipairs(waiting) do
      if i % ENTRIES_PER_YIELD == 0 then
        core.reset_budget()
      end
      local running, encoded = self.running[name], wanted[name]
      if stops.pending[name] or not restarts[name] and stops.removals > 0 then
        remaining[#remaining + 1] = name
      elseif not running then
        self:start(name, encoded)
      elseif running.encoded ~= encoded then
        callback.call(self.actions.update, running.instance, core.msgpack.decode(encoded))
        running.encoded = encoded
      end
    end
    waiting = remaining
    if #waiting > 0 then
      stops.changed:wait()
    end
  end
end

-- Starts, updates and stops instances to match the entries. After an error, `running` is still accurate, so
-- that the caller can apply the previous entries again.
function Reconciler:apply(entries)
  local wanted, order = {}, {}
  for i, entry in ipairs(entries) do
    local name = entry[self.key]
    if name == nil or wanted[name] then
      error(("config: every entry must have a unique '%s'"):format(self.key), 0)
    end
    order[i], wanted[name] = name, core.msgpack.encode(entry)
  end
  local stops = self:stop_obsolete(wanted)
  local ok, err = pcall(self.start_wanted, self, order, wanted, stops)
  -- Even after an error, the previous entries must not start while their instances are stopping.
  if next(stops.pending) then
    stops.changed:wait_until(function()
      return not next(stops.pending)
    end)
  end
  if not ok or stops.err then
    error(err or stops.err, 0)
  end
end

-- Creates a reconciler from mk.ReconcileActions. `running` maps names to { encoded, instance }.
local function new(actions)
  return setmetatable({ actions = actions, key = actions.key or "name", running = {} }, Reconciler)
end

return { new = new, PLACEMENT = PLACEMENT }
