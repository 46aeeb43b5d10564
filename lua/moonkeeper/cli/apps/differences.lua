-- Compares the files and settings of two versions of an app, for `apps deploy --dry-run`. The
-- comparison of lines is greedy, so it does not always find the smallest difference.
local cli = require "moonkeeper.cli"
local mk = require "moonkeeper"
local names = require "moonkeeper.util.names"

local SEARCH_LINES = 200 -- bounds the search for the end of a changed passage

local differences = {}

--- Returns the keys that either table has, with numbers before strings.
function differences.list_keys(old, new)
  local keys = {}
  for key in pairs(old) do
    keys[#keys + 1] = key
  end
  for key in pairs(new) do
    if old[key] == nil then
      keys[#keys + 1] = key
    end
  end
  table.sort(keys, function(a, b)
    if type(a) ~= type(b) then
      return type(a) == "number"
    end
    return a < b
  end)
  return keys
end

--- Returns the entries of a list by the given field, or nil unless that field identifies each of
--- them.
function differences.index_by(field, list)
  local entries = {}
  for i, entry in pairs(list) do
    if type(i) ~= "number" or type(entry) ~= "table" then
      return nil
    end
    local name = entry[field]
    if not name or type(name) == "table" or entries[name] then
      return nil
    end
    entries[name] = entry
  end
  return entries
end

-- Appends { path, old, new } to `changes` for each setting at or below `path` that differs, and
-- returns it.
local function compare_values(path, old, new, changes)
  if type(old) == "table" and type(new) == "table" then
    -- Lists of named entries are compared by name. If they were compared by position, inserting a
    -- job would appear to change all later ones.
    local old_entries = differences.index_by("name", old)
    local new_entries = differences.index_by("name", new)
    if old_entries and new_entries then
      old = old_entries
      new = new_entries
    end
    for _, key in ipairs(differences.list_keys(old, new)) do
      compare_values(("%s.%s"):format(path, key), old[key], new[key], changes)
    end
  elseif old ~= new then
    changes[#changes + 1] = { path = path, old = old, new = new }
  end
  return changes
end

--- Returns true if two tables differ in a field that is not in the list `ignored`.
function differences.exist(old, new, ignored)
  for _, key in ipairs(differences.list_keys(old, new)) do
    -- Comparing the encodings also compares nested tables.
    local is_equal = cli.to_msgpack { old[key] } == cli.to_msgpack { new[key] }
    if not is_equal and not names.is_one_of(key, ignored) then
      return true
    end
  end
  return false
end

local function split_lines(text)
  local lines = {}
  for line in (text .. "\n"):gmatch "(.-)\n" do
    lines[#lines + 1] = line
  end
  return lines
end

-- Returns the nearest positions from old[i] and new[j] at which the lines are equal. The ends of
-- both texts match too, because both elements are nil there. Without a match nearby, it returns the
-- ends.
local function find_match(old, new, i, j)
  -- `distance` lines are skipped in total: `skipped` in the old text, and the rest in the new one.
  for distance = 0, SEARCH_LINES do
    for skipped = 0, distance do
      if old[i + skipped] == new[j + distance - skipped] then
        return i + skipped, j + distance - skipped
      end
    end
  end
  return #old + 1, #new + 1
end

-- Returns the removed lines as "-NUMBER: TEXT" and the added ones as "+NUMBER: TEXT".
local function compare_lines(old, new)
  local lines = mk.array {}
  local i = 1
  local j = 1
  while old[i] or new[j] do
    local next_i, next_j = find_match(old, new, i, j)
    for k = i, next_i - 1 do
      lines[#lines + 1] = ("-%d: %s"):format(k, old[k])
    end
    for k = j, next_j - 1 do
      lines[#lines + 1] = ("+%d: %s"):format(k, new[k])
    end
    -- The matching lines are not shown.
    i = next_i + 1
    j = next_j + 1
  end
  return lines
end

local function is_multiline_change(change)
  if type(change.old) ~= "string" or type(change.new) ~= "string" then
    return false
  end
  return change.old:find "\n" or change.new:find "\n"
end

--- Returns { path, old, new, lines } for each setting that differs. `lines` is set for multi-line
--- text.
function differences.of_config(old, new)
  local changes = compare_values("config", old, new, mk.array {})
  for _, change in ipairs(changes) do
    if is_multiline_change(change) then
      change.lines = compare_lines(split_lines(change.old), split_lines(change.new))
    end
  end
  return changes
end

--- Returns { path, change, lines } for each file that was "added", "removed" or "changed".
function differences.of_files(old, new)
  local changes = mk.array {}
  for _, path in ipairs(differences.list_keys(old, new)) do
    if not old[path] or not new[path] then
      changes[#changes + 1] = { path = path, change = new[path] and "added" or "removed" }
    elseif old[path] ~= new[path] then
      local lines = compare_lines(split_lines(old[path]), split_lines(new[path]))
      changes[#changes + 1] = { path = path, change = "changed", lines = lines }
    end
  end
  return changes
end

return differences
