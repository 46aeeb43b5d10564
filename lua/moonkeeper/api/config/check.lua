-- Calls the function `check` of a schema rule while the values of references are unknown or
-- replaced.
--
-- Where the real value of a reference (deploy/references.lua) is not available, it is called
-- unchecked, and a problem that depends on it must not count. A function that reports a problem is
-- therefore called again with the unchecked values hidden, and the problem counts only if it stays
-- the same.
--
-- For example, `token` is unchecked. "port is too low" is also reported while the token is hidden,
-- so it counts. "token is too short" turns into another error, so it is dropped.
--
-- A user's function can do anything, so it may not even read a hidden value, and its problem is
-- published only if that text occurs in the source. The functions of bundled scripts may see that a
-- value is present. They depend on their arguments alone, and never compare a value that can be a
-- reference with a constant.
--
-- `validation` is the state of the current validation:
--   values     all settings;
--   unchecked  the unchecked references, each with the `keys` that lead from `values` to its
--              setting;
--   is_public  true if the messages may be shown to users who must not see the secrets.
local callback = require "moonkeeper.util.callback"
local core = require "moonkeeper.core"
local error_text = require "moonkeeper.util.error_text"

local config_check = {}

-- Returns the problem that the function returns or raises.
local function call(rule, value, path)
  local _, problem = pcall(callback.call_check, rule.check, value, path)
  return problem and error_text(problem)
end

---@class config_check.Group The unchecked values of one table.
---@field parent table
---@field metatable table? The original metatable of `parent`.
---@field values table

-- Returns the unchecked values by the table that contains them, with the data needed to restore
-- that table.
---@param validation config.Errors
---@return config_check.Group[]
local function group_unchecked(validation)
  local groups = {}
  local by_parent = {}
  for _, reference in pairs(validation.unchecked) do
    local keys = reference.keys
    local parent = validation.values
    for i = 1, #keys - 1 do
      parent = parent[keys[i]]
    end
    if not by_parent[parent] then
      by_parent[parent] = { parent = parent, metatable = getmetatable(parent), values = {} }
      table.insert(groups, by_parent[parent])
    end
    by_parent[parent].values[keys[#keys]] = parent[keys[#keys]]
  end
  return groups
end

local function refuse()
  error "the value is unknown"
end

-- Makes it an error to use the values as data. Each is replaced with a function, which is not nil,
-- but cannot be measured, indexed or concatenated.
local function make_unusable(parent, values)
  for key in pairs(values) do
    parent[key] = refuse
  end
end

-- Makes it an error to read the values.
local function make_unreadable(parent, values)
  local length = #parent -- Removing an element must not change the length of a list.
  for key in pairs(values) do
    parent[key] = nil
  end
  setmetatable(parent, {
    __index = function(_, key)
      if values[key] ~= nil then
        refuse()
      end
    end,
    __len = function()
      return length
    end,
    __pairs = refuse,
  })
end

-- Like call(), after hide(parent, values) for the unchecked values of all settings, because the
-- function can reach any of them with mk.config.get.
local function call_without_unchecked(rule, value, path, validation, hide)
  local groups = group_unchecked(validation)
  for _, group in ipairs(groups) do
    hide(group.parent, group.values)
  end
  local problem = call(rule, value, path)
  for _, group in ipairs(groups) do
    setmetatable(group.parent, group.metatable)
    for key, saved in pairs(group.values) do
      group.parent[key] = saved
    end
  end
  return problem
end

local function occurs_in(files, text)
  for _, source in pairs(files) do
    if source:find(text, 1, true) then
      return true
    end
  end
  return false
end

--- Returns the objection of a rule's function, or nil if there is none that counts.
---@param validation config.Errors
function config_check.find_problem(rule, value, path, validation)
  local problem = call(rule, value, path)
  if not problem then
    return nil
  end
  local user_files = core.user_files() -- the app's source texts, or nil for a bundled script
  -- The function may have kept a secret from an earlier call, or may have read one with
  -- mk.config.get.
  -- A message that occurs literally in the source is a constant, so it does not quote that secret.
  if validation.is_public and user_files and not occurs_in(user_files, problem) then
    return nil
  end
  local hide = user_files and make_unreadable or make_unusable
  if call_without_unchecked(rule, value, path, validation, hide) ~= problem then
    return nil
  end
  return problem
end

return config_check
