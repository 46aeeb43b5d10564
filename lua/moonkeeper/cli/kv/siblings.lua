-- Detects a forgotten slash before a deletion. The prefix "test" also covers "test2/a", which is a
-- sibling: a key that is neither "test" nor under "test/".
local cli = require "moonkeeper.cli"

local siblings = {}

local function is_under(key, directory)
  return key:sub(1, #directory) == directory
end

local function has_key_under(keys, directory)
  for _, key in ipairs(keys) do
    if is_under(key, directory) then
      return true
    end
  end
  return false
end

-- Returns false if check() accepts the prefix regardless of the keys.
function siblings.are_possible(prefix)
  return prefix:sub(-1) ~= "/"
end

-- Exits if the prefix is the name of a directory, and a sibling would be deleted.
---@param action "delete"|"prune"
---@param keys { existing: string[], deleted: string[] } Keys that start with the prefix.
function siblings.check(action, prefix, keys)
  local directory = prefix .. "/"
  if not siblings.are_possible(prefix) or not has_key_under(keys.existing, directory) then
    return
  end
  for _, key in ipairs(keys.deleted) do
    if key ~= prefix and not is_under(key, directory) then
      local message = 'cannot %s the prefix "%s": that would also delete keys such as %s. '
        .. 'Name the prefix "%s", or use --force'
      cli.usage_error(message:format(action, prefix, cli.to_json(key), directory))
    end
  end
end

return siblings
