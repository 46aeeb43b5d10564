-- The global variables of a template. The nodes and `moonkeeper template render` both use this
-- module.
local mk = require "moonkeeper"

local view = {}

local SINGLETONS = "lock/singleton/"
local ARRAY = getmetatable(mk.array {})

---@class template.Range The keys with a prefix. Two lists take a third of the memory of records.
---@field keys string[] In order.
---@field values any[] At the same positions.

---@class template.Cluster The cluster as a node or the client has read it.
---@field read_range fun(prefix: string): template.Range Reads keys, always at the same revision.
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

--- Appends records to a range, or to a new one if that is nil. Returns the range.
---@param range template.Range?
---@param items mk.KvItem[]
---@return template.Range
function view.add_records(range, items)
  range = range or { keys = {}, values = {} }
  local count = #range.keys
  for i, item in ipairs(items) do
    range.keys[count + i] = item.key
    range.values[count + i] = item.value
  end
  return range
end

-- Returns the position of the first key that is not less than the given one.
local function search(keys, key)
  local low = 1
  local high = #keys + 1
  while low < high do
    local middle = (low + high) // 2
    if keys[middle] < key then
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
    ranges[prefix] = cluster.read_range(prefix)
  end
  local members, by_id = describe_members(cluster)

  -- Returns the range of a prefix that covers the key, and the key's position in it. A key
  -- outside all prefixes raises an error, because it must not look like a missing key.
  local function find(key)
    if type(key) ~= "string" then
      error("a key must be a string, got " .. type(key), 0)
    end
    for prefix, range in pairs(ranges) do
      if starts_with(key, prefix) then
        return range, search(range.keys, key)
      end
    end
    error(("%q is not under any of the template's prefixes; add it to `prefixes`"):format(key), 0)
  end

  local function get(key)
    local range, i = find(key)
    if range.keys[i] == key then
      return remove_nulls(range.values[i])
    end
    return nil
  end

  local function list(prefix)
    local found = mk.array {}
    local range, i = find(prefix)
    local keys = range.keys
    while keys[i] and starts_with(keys[i], prefix) do
      found[#found + 1] =
        { key = keys[i], name = keys[i]:sub(#prefix + 1), value = remove_nulls(range.values[i]) }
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
