-- Tells whether the programs of a task have printed one of the app's secrets. A task that passes
-- such output on has not chosen to disclose the secret, unlike one that returns a setting.
local core = require "moonkeeper.core"

local printed_secrets = {}

---@class printed_secrets.Watch
---@field has_found boolean?

---@type table<mk.Task, printed_secrets.Watch>
local watches = setmetatable({}, { __mode = "k" })

--- Starts to watch the programs of the current task and its descendants.
---@return printed_secrets.Watch
function printed_secrets.watch()
  local watch = {}
  if core.has_secrets() then
    watches[core.current()] = watch
  end
  return watch
end

--- Returns a function that takes the chunks of a new program's output, or nil if nobody watches it.
---@return fun(stream: string, data: string)?
function printed_secrets.new_scanner()
  local watch = next(watches) and core.lookup_inherited(watches)
  if not watch then
    return nil
  end
  local unfinished = { stdout = "", stderr = "" } -- A secret can span chunks.
  return function(stream, data)
    if not watch.has_found then
      local text = unfinished[stream] .. data
      watch.has_found = core.contains_secret(text)
      unfinished[stream] = text:sub(core.measure_maskable(text) + 1)
    end
  end
end

--- Returns a copy of a decoded value in which all strings are masked, including the keys.
---@param value any
---@return any
function printed_secrets.mask(value)
  if type(value) == "string" then
    return core.mask_secrets(value)
  elseif type(value) ~= "table" or next(value) == nil then
    return value -- An empty table may be marked as an array.
  end
  local masked = {}
  for key, field in pairs(value) do
    masked[printed_secrets.mask(key)] = printed_secrets.mask(field)
  end
  return masked
end

return printed_secrets
