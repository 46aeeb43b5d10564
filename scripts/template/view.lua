-- The global variables of a template. The nodes and `moonkeeper template render` both use this
-- module.
local mk = require "moonkeeper"

local view = {}

local SINGLETONS = "lock/singleton/"
local ARRAY = getmetatable(mk.array {})

---@class template.Cluster The cluster as a node or the client has read it.
---@field list fun(prefix: string): mk.KvItem[] Reads keys, always at the same revision.
---@field read_control fun(name: string): table? Reads a node's control record, such as "n1/drain".
---@field members { id: string, addr: string, voter: boolean, online: boolean }[]
---@field leader string ID of the leader.
---@field node string ID of the node to render for.
---@field json { encode: function, decode: function }

local function starts_with(text, prefix)
  return text:sub(1, #prefix) == prefix
end

--- Returns the prefixes on which a rendering depends, apart from the records of the nodes.
function view.list_prefixes(spec)
  local prefixes = { table.unpack(spec.prefixes or {}) }
  -- A template that may call holder() depends on the keys that name the holders of singletons.
  if spec.template:find "holder" then
    prefixes[#prefixes + 1] = SINGLETONS
  end
  return prefixes
end

-- Returns the members as a template sees them, both as a sorted list and by ID.
local function describe_members(cluster)
  local members = {}
  local by_id = {}
  for i, member in ipairs(cluster.members) do
    local id = member.id
    local label_record = cluster.read_control(id .. "/labels") or {}
    local drain_record = cluster.read_control(id .. "/drain") or {}
    local labels = {}
    for _, label in ipairs(label_record.labels or {}) do
      labels[label] = true
    end
    members[i] = {
      id = id,
      host = member.addr:match "^(.*):",
      voter = member.voter,
      -- The leader notices a node's return only later.
      online = member.online or id == cluster.node,
      labels = labels,
      draining = drain_record.state ~= nil,
    }
    by_id[id] = members[i]
  end
  table.sort(members, function(a, b)
    return a.id < b.id
  end)
  return members, by_id
end

-- Returns the position of the first item whose key is not less than the given one.
local function search(items, key)
  local low = 1
  local high = #items + 1
  while low < high do
    local middle = (low + high) // 2
    if items[middle].key < key then
      low = middle + 1
    else
      high = middle
    end
  end
  return low
end

-- Returns a copy in which each null is nil. mk.null is true in a condition, so `or` could not
-- replace it.
local function remove_nulls(value)
  if value == mk.null then
    return nil
  elseif type(value) ~= "table" then
    return value
  end
  local copy = setmetatable({}, getmetatable(value))
  for key, element in pairs(value) do
    copy[key] = remove_nulls(element)
    if element == mk.null and math.type(key) == "integer" then
      setmetatable(copy, ARRAY) -- With a gap, it would no longer look like a list.
    end
  end
  return copy
end

-- Returns a copy in which the gaps of each list are null again.
local function fill_gaps(value)
  if type(value) ~= "table" then
    return value
  end
  local copy = setmetatable({}, getmetatable(value))
  local last = 0
  for key, element in pairs(value) do
    copy[key] = fill_gaps(element)
    if getmetatable(value) == ARRAY and math.type(key) == "integer" then
      last = math.max(last, key)
    end
  end
  for i = 1, last do
    if copy[i] == nil then
      copy[i] = mk.null
    end
  end
  return copy
end

-- Returns the template's variable `json`, which converts between null and nil.
local function wrap_json(json)
  return {
    array = mk.array,
    encode = function(value)
      return json.encode(fill_gaps(value))
    end,
    -- A missing key and invalid JSON also decode to nil.
    decode = function(text)
      if type(text) ~= "string" then
        return nil
      end
      return remove_nulls((json.decode(text)))
    end,
  }
end

--- Reads everything that a template can see, and returns its global variables.
---@param cluster template.Cluster
function view.read(spec, cluster)
  local ranges = {}
  for _, prefix in ipairs(view.list_prefixes(spec)) do
    ranges[prefix] = cluster.list(prefix)
  end
  local members, by_id = describe_members(cluster)

  -- Returns the sorted items of a prefix that covers the key, and the key's position among them. A
  -- key outside all prefixes raises an error, because it must not look like a missing key.
  local function find(key)
    if type(key) ~= "string" then
      error("a key must be a string, got " .. type(key), 0)
    end
    for prefix, items in pairs(ranges) do
      if starts_with(key, prefix) then
        return items, search(items, key)
      end
    end
    error(("%q is not under any of the template's prefixes; add it to `prefixes`"):format(key), 0)
  end

  local function get(key)
    local items, i = find(key)
    if items[i] and items[i].key == key then
      return remove_nulls(items[i].value)
    end
    return nil
  end

  local function list(prefix)
    local found = mk.array {}
    local items, i = find(prefix)
    while items[i] and starts_with(items[i].key, prefix) do
      found[#found + 1] = {
        key = items[i].key,
        name = items[i].key:sub(#prefix + 1),
        value = remove_nulls(items[i].value),
      }
      i = i + 1
    end
    return found
  end

  return {
    get = get,
    list = list,
    members = members,
    leader = by_id[cluster.leader],
    holder = function(name)
      return by_id[get(SINGLETONS .. name .. "/holder")]
    end,
    node = by_id[cluster.node],
    vars = remove_nulls(spec.vars or {}),
    json = wrap_json(cluster.json),
  }
end

return view
