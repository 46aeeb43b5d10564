-- The global variables of a template. The nodes and `moonkeeper template render` both use this module.
local mk = require "moonkeeper"

local view = {}

local SINGLETONS = "lock/singleton/"

---@class template.Cluster
---@field list fun(prefix: string): mk.KvItem[] Reads keys, always at the same revision.
---@field read_control fun(name: string): table? Reads a node's control record, such as "n1/drain".
---@field members { id: string, addr: string, voter: boolean, online: boolean }[]
---@field leader string
---@field node string
---@field json { encode: function, decode: function }

local function starts_with(text, prefix)
  return text:sub(1, #prefix) == prefix
end

--- Returns the prefixes on which a rendering depends, apart from the records of the nodes.
function view.list_prefixes(spec)
  local prefixes = { table.unpack(spec.prefixes or {}) }
  if spec.template:find "holder" then
    prefixes[#prefixes + 1] = SINGLETONS
  end
  return prefixes
end

local function describe_members(cluster)
  local members, by_id = {}, {}
  for i, member in ipairs(cluster.members) do
    local id, labels = member.id, {}
    for _, label in ipairs((cluster.read_control(id .. "/labels") or {}).labels or {}) do
      labels[label] = true
    end
    members[i] = {
      id = id,
      host = member.addr:match "^(.*):",
      voter = member.voter,
      online = member.online or id == cluster.node, -- The leader notices a node's return only later.
      labels = labels,
      draining = (cluster.read_control(id .. "/drain") or {}).state ~= nil,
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
  local low, high = 1, #items + 1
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

-- A missing key, invalid JSON and null all decode to nil, so that `or` can supply a default.
local function wrap_json(json)
  local function decode(text)
    if type(text) ~= "string" then
      return nil
    end
    local value = json.decode(text)
    if value == mk.null then
      return nil
    end
    return value
  end
  return {
    encode = function(value)
      return json.encode(value)
    end,
    decode = decode,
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

  -- A key that is not watched must not look like a missing key.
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
      return items[i].value
    end
    return nil
  end

  local function list(prefix)
    local found, items, i = {}, find(prefix)
    while items[i] and starts_with(items[i].key, prefix) do
      found[#found + 1] =
        { key = items[i].key, name = items[i].key:sub(#prefix + 1), value = items[i].value }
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
    vars = spec.vars or {},
    json = wrap_json(cluster.json),
  }
end

return view
