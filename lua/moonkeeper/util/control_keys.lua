-- The keys and fields of the control records, which hold the states that operators set. For
-- example, mk.control/node/n1/drain has the kind "node" and the name "n1/drain". Nodes and clients
-- load this module.
--
-- The prefix also appears in src/auth/internal.h and src/daemon/dashboard/overview.js.
local keys = { PREFIX = "mk.control/" }

function keys.path(kind, name)
  return ("%s%s/%s"):format(keys.PREFIX, kind, name)
end

local function is_string(value)
  return type(value) == "string"
end

local function is_integer(value)
  return math.type(value) == "integer"
end

local function is_boolean(value)
  return type(value) == "boolean"
end

local function is_table_of_strings(value, is_key)
  if type(value) ~= "table" then
    return false
  end
  for key, element in pairs(value) do
    if not is_key(key) or not is_string(element) then
      return false
    end
  end
  return true
end

local function is_list(value)
  return is_table_of_strings(value, function(i)
    if not is_integer(i) then
      return false
    end
    return i == 1 or value[i - 1] -- A list has no gaps.
  end)
end

-- A field has the same type in all kinds of records. Declare each field that a script reads.
local FIELDS = {
  state = is_string,
  action = is_string,
  user = is_string,
  subject = is_string,
  undo = is_string,
  node = is_string,
  app = is_string,
  parts = is_string,
  refusal = is_string,
  reset = is_string,
  at_ms = is_integer,
  confirm_ms = is_integer,
  lease = is_integer,
  token = is_integer,
  is_allowed = is_boolean,
  is_complete = is_boolean,
  is_forced = is_boolean,
  is_pending = is_boolean,
  is_removal = is_boolean,
  labels = is_list,
  units = is_list,
  locks = function(value)
    return is_table_of_strings(value, is_string)
  end,
}

--- Returns the record in a stored value, or nil if it is not a table. Operators can store anything,
--- so every reader calls this function. It omits each field of the wrong type, and keeps undeclared
--- fields. The second result is the name of an omitted field, if any: the first in alphabetical
--- order.
function keys.read(value)
  if type(value) ~= "table" then
    return nil
  end
  local record = {}
  local omitted = nil
  for name, field in pairs(value) do
    if not FIELDS[name] or FIELDS[name](field) then
      record[name] = field
    elseif not omitted or name < omitted then
      omitted = name
    end
  end
  return record, omitted
end

return keys
