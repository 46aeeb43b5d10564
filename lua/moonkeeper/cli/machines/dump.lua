-- moonkeeper machines dump. The data can exceed the limits of a single value, so tables that are
-- stored as several entries are assembled and formatted here.
local cli = require "moonkeeper.cli"

local ATTEMPTS = 5

-- Returns a table under assembly. `keys` is in key order. Each of the `elements` is either JSON
-- text or another such table. `empty` is the JSON text to print if there are none.
local function new_table(empty)
  return { keys = {}, elements = {}, empty = empty or "{}" }
end

local function put(parent, key, element)
  if not parent.elements[key] then
    parent.keys[#parent.keys + 1] = key
  end
  parent.elements[key] = element
  return element
end

-- Adds an entry { keys, value, is_expanded }, where `keys` is the path from the root. The entry of
-- an expanded table only marks that table, whose elements follow as separate entries.
local function add_entry(root, entry)
  local keys = entry[1]
  local json = cli.to_json(entry[2])
  local is_expanded = entry[3]
  local parent = root
  for i = 1, #keys - 1 do
    local child = parent.elements[keys[i]]
    if type(child) ~= "table" then
      -- A table is missing only if a command created it between two pages.
      child = put(parent, keys[i], new_table())
    end
    parent = child
  end
  -- For an expanded table, `json` is printed only if no elements follow.
  put(parent, keys[#keys], is_expanded and new_table(json) or json)
end

local function is_list(keys)
  for i, key in ipairs(keys) do
    if key ~= i then
      return false
    end
  end
  return true
end

local function write_json(element, indent)
  if type(element) == "string" then
    return io.write(element)
  end
  if #element.keys == 0 then
    return io.write(element.empty)
  end
  local has_keys = not is_list(element.keys)
  local inner = indent .. "  "
  io.write(has_keys and "{" or "[")
  for i, key in ipairs(element.keys) do
    io.write(i > 1 and ",\n" or "\n", inner)
    if has_keys then
      io.write(cli.to_json(tostring(key)), ": ")
    end
    write_json(element.elements[key], inner)
  end
  io.write("\n", indent, has_keys and "}" or "]")
end

-- Returns the data and whether it is consistent, which means that all pages have the same index.
-- Without --force, stops as soon as it is not.
local function read_pages(name, flags)
  local root = new_table()
  local is_consistent = true
  local from
  local index
  repeat
    local page = cli.call_machine("query", name, "mk.dump", { from = from }, { read = flags.read })
    index = index or page.index
    if page.index ~= index then
      is_consistent = false
    end
    if not is_consistent and not flags.force then
      break
    end
    for _, entry in ipairs(cli.decode(page.entries)) do
      add_entry(root, entry)
    end
    from = page.next
  until type(from) ~= "string" -- The last page has no cursor.
  return root, is_consistent
end

return function(args, flags)
  local name = args[1]
  local root, is_consistent
  for _ = 1, ATTEMPTS do
    root, is_consistent = read_pages(name, flags)
    if is_consistent or flags.force then
      break
    end
  end
  if not is_consistent and not flags.force then
    cli.fail(
      "conflict",
      ("cannot dump state machine %s: commands keep changing its data"):format(name),
      "Use --force to accept an inconsistent copy, or run moonkeeper backup"
    )
  elseif not is_consistent then
    cli.note(
      ("warning: the dump is inconsistent, because %s changed while it was read"):format(name)
    )
  end
  write_json(root, "")
  io.write "\n"
end
