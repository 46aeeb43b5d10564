-- Tells `moonkeeper status` which of an app's health checks have no result yet.
--
-- Problems are not stored, so an app that has just started reports none, whatever is wrong. Until
-- its checks have results, the field `pending_checks` of its status has their `count` and the first
-- few `names`.
local core = require "moonkeeper.core"

local NAMES_MAX = 3
-- After this time, a check that cannot tell is no longer one that has just started.
local PENDING_MS_MAX = 30000

---@class pending_checks.Check
---@field name string
---@field until_ms integer
---@field is_pending boolean
local Check = {}
Check.__index = Check

local pending = {} ---@type pending_checks.Check[] Oldest first.

local function publish()
  local names = core.array {}
  for i = 1, math.min(#pending, NAMES_MAX) do
    names[i] = pending[i].name
  end
  core.publish_status("pending_checks", { count = #pending, names = names })
end

function Check:__close()
  if not self.is_pending then
    return
  end
  self.is_pending = false
  for i, other in ipairs(pending) do
    if other == self then
      table.remove(pending, i)
      break
    end
  end
  publish()
end

--- Records an attempt of the check.
---@param has_result boolean
function Check:update(has_result)
  if has_result or core.now_ms() >= self.until_ms then
    self:__close()
  end
end

--- Lists a check until it has a result or is closed.
---@param name string Completes the sentence "there is no result for ...".
---@return pending_checks.Check
return function(name)
  local check = { name = name, until_ms = core.now_ms() + PENDING_MS_MAX, is_pending = true }
  pending[#pending + 1] = setmetatable(check, Check)
  publish()
  return check
end
