-- Tells a lost compare-and-set from the conflict of a write that has been repeated.
--
-- A subscription can deliver a batch twice. A write that requires version 0, or the version of a change in
-- the batch, then conflicts with its own first attempt. Any other conflict is a *lost update*.
local core = require "moonkeeper.core"

local WEAK_KEYS = { __mode = "k" }
local NONE = {}

local conflicts = {}

local required_versions = setmetatable({}, WEAK_KEYS) -- by error, what its write has required of the key
local batches = setmetatable({}, WEAK_KEYS) -- by the task of a subscription's call, its set of versions

local function get_list(value)
  return type(value) == "table" and value or NONE
end

-- Returns the version that a comparison requires, or nil. A missing key has 0 in all of these fields.
local function find_compared_version(comparison)
  if comparison.op ~= nil and comparison.op ~= "=" then
    return nil
  elseif comparison.created == 0 or comparison.changes == 0 then
    return 0
  end
  return comparison.version
end

-- Adds the versions that a write or transaction requires of `key`, which is nil for a range, to a list.
local function add_versions(versions, write, key)
  if type(write) ~= "table" then
    return -- The state machine does not validate the branch that it skips.
  end
  if write.key == key then
    versions[#versions + 1] = write.if_version
  end
  -- If the transaction has `otherwise`, a failed comparison selects that branch and causes no conflict.
  local comparisons = write.otherwise == nil and write.compare
  for _, comparison in ipairs(get_list(comparisons)) do
    if type(comparison) == "table" and comparison.key == key then
      versions[#versions + 1] = find_compared_version(comparison)
    end
  end
  for _, branch in ipairs { get_list(write.ops), get_list(write.otherwise) } do
    for _, op in ipairs(branch) do
      add_versions(versions, op, key)
    end
  end
end

--- Takes the error of a command of the key-value store, and remembers its cause if it is a conflict.
function conflicts.note(args, err)
  if err.code == "conflict" then
    required_versions[err] = {}
    add_versions(required_versions[err], args, err.key)
  end
end

--- Declares that the current task and its descendants handle these items of a backlog.
function conflicts.begin_batch(items)
  local versions = {}
  for _, item in ipairs(items) do
    versions[item.index] = true
  end
  batches[core.current()] = versions
end

--- Returns true for a `conflict` that a repeated delivery cannot explain. A conflict that note() has not seen
--- does not come from the key-value store, and counts as a lost update only within a subscription.
function conflicts.is_lost_update(err)
  if type(err) ~= "table" or err.code ~= "conflict" then
    return false
  end
  local batch = core.lookup_inherited(batches)
  if not required_versions[err] then
    return batch ~= nil
  end
  -- The error does not say which condition on its key has failed, so each must be explained.
  for _, version in ipairs(required_versions[err]) do
    if version ~= 0 and not (batch and batch[version]) then
      return true
    end
  end
  -- If the write has required no version, another kind of condition has failed.
  return #required_versions[err] == 0
end

return conflicts
