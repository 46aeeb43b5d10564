-- Translates stored settings of the bundled scripts to their current names.
--
-- A deployed version never changes, and can return through a restart, a rollback or a restore. The
-- scripts know only the current names, so each reader of stored settings translates them first. A
-- version on trial is a new deployment, and is not translated, so that the script refuses it.
local renamed_settings = {}

---@type table<string, table<string, string>> By script, the current name of each stored name.
local CURRENT_NAMES = { ["bundled:cron"] = { concurrency = "max_per_node" } }

--- Renames the settings in place. Returns true if it has changed any.
---@param path string? The app's main script, as in a bundle.
---@param config table<string, any>?
---@return boolean
function renamed_settings.translate(path, config)
  local current_names = CURRENT_NAMES[path]
  if not current_names or type(config) ~= "table" then
    return false
  end
  local is_changed = false
  for stored, current in pairs(current_names) do
    if config[stored] ~= nil then
      config[current] = config[stored]
      config[stored] = nil
      is_changed = true
    end
  end
  return is_changed
end

return renamed_settings
