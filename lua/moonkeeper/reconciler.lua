-- Keeps one running instance for each named entry in a list (mk.config.reconcile).
local core = require "moonkeeper.core"
local task = require "moonkeeper.task"

local stopping_count = 0 -- calls of stop_obsolete() that are waiting for instances

local ENTRIES_PER_YIELD = 200 -- A long list must not exhaust the CPU time limit of a task.

local Reconciler = {}
Reconciler.__index = Reconciler

-- Stops each instance whose entry was removed, or whose entry was changed if the instance cannot be updated
-- in place. `wanted` maps names to encoded entries.
function Reconciler:stop_obsolete(wanted)
  local obsolete = {}
  for name, running in pairs(self.running) do
    if not wanted[name] or wanted[name] ~= running.encoded and not self.actions.update then
      obsolete[#obsolete + 1] = name
    end
  end
  if #obsolete == 0 then return end
  table.sort(obsolete)
  stopping_count = stopping_count + 1
  local _ <close> = setmetatable({}, { __close = function() stopping_count = stopping_count - 1 end })
  task.map(obsolete, #obsolete, function(name)
    local running = self.running[name]
    self.running[name] = nil
    self.actions.stop(running.instance, not wanted[name])
  end)
end

-- Starts, updates and stops instances to match the entries. After an error, `running` is still accurate, so
-- that the caller can apply the previous entries again.
function Reconciler:apply(entries)
  local wanted = {}
  for _, entry in ipairs(entries) do
    local name = entry[self.key]
    if name == nil or wanted[name] then
      error(("config: every entry must have a unique '%s'"):format(self.key), 0)
    end
    wanted[name] = core.msgpack.encode(entry)
  end
  self:stop_obsolete(wanted)
  for i, entry in ipairs(entries) do
    if i % ENTRIES_PER_YIELD == 0 then core.reset_budget() end
    local name = entry[self.key]
    local running, encoded = self.running[name], wanted[name]
    -- The actions receive copies of the entries, so that modifications made by an action are not mistaken for
    -- configuration changes.
    if not running then
      self.running[name] = { encoded = encoded, instance = self.actions.start(core.msgpack.decode(encoded)) }
    elseif running.encoded ~= encoded then
      self.actions.update(running.instance, core.msgpack.decode(encoded))
      running.encoded = encoded
    end
  end
end

-- Creates a reconciler from mk.ReconcileActions. `running` maps names to { encoded, instance }.
local function new(actions)
  return setmetatable({ actions = actions, key = actions.key or "name", running = {} }, Reconciler)
end

-- Returns true while instances are being stopped. Their replacements start only after that.
local function is_stopping() return stopping_count > 0 end

return { new = new, is_stopping = is_stopping }
