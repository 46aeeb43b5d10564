-- A model of `ip` and the kernel, for bundled:vip and bundled:service. It records the periods in
-- which each node has each address. A period ends when the address is removed or its lifetime
-- expires.
--
-- `node` is always a node ID. The run_ functions imitate a program, and may return { code, stdout,
-- stderr, run_ms }, where run_ms is a duration or the bounds of a random one.

---@class hosts.Period
---@field node integer
---@field address string An address or, for the model of systemd, a unit.
---@field from_ms number
---@field until_ms number math.huge if the address is permanent.
---@field stops_ms number? For a unit, the time at which it ends unless it is killed earlier.

---@class hosts.Network A test may change the last three fields.
---@field c test.Cluster
---@field periods hosts.Period[] In the order of their beginnings.
---@field announced table<string, {node: integer, at_ms: number}> The last announcement of each address.
---@field carrier_changes table<integer, integer> By node, how often link_down has changed.
---@field failing table<integer, string> By node, a pattern for the commands that fail.
---@field link_down table<integer, string|boolean> By node, the interface that is down, or true for all.
---@field late_ms number Time by which an address outlasts its lifetime.
local Network = {}
Network.__index = Network

--- Returns the current period of an address on a node, or on any node if `node` is nil.
---@return hosts.Period?
function Network:find(address, node)
  for _, period in ipairs(self.periods) do
    local is_on_node = not node or period.node == node
    if period.address == address and is_on_node and self.c:now_ms() < period.until_ms then
      return period
    end
  end
end

-- Adds an address to a node, or renews its lifetime.
function Network:assign(node, address, lifetime_ms)
  local period = self:find(address, node)
  if not period then
    period = { node = node, address = address, from_ms = self.c:now_ms() }
    table.insert(self.periods, period)
  end
  period.until_ms = self.c:now_ms() + lifetime_ms
end

function Network:set_links_up(node, is_up)
  self.link_down[node] = not is_up
end

-- `ip` calls an address with a finite lifetime dynamic.
local function is_dynamic(period)
  return period.until_ms < math.huge
end

-- Returns the output of `ip address show`.
local function show_address(period)
  if not period then
    return ""
  end
  local flags = is_dynamic(period) and " dynamic " or ""
  return ("2: eth0 inet %s/16%s"):format(period.address, flags)
end

function Network:run_ip(node, argv)
  local command = table.concat(argv, " ")
  local result = { run_ms = { 1, 3 } }
  local address = command:match " to (%S+)" or command:match "replace (%S+)/"
  local period = address and self:find(address, node)
  if self.failing[node] and command:find(self.failing[node]) then
    result.code = 2
    result.stderr = "RTNETLINK answers: Operation not permitted\n"
  elseif command:find "json.* link show" then
    result.stdout = ('[{"carrier_changes":%d}]'):format(self.carrier_changes[node] or 0)
  elseif command:find "link show" then
    local is_down = self.link_down[node] == true or self.link_down[node] == argv[#argv]
    result.stdout = is_down and "2: eth0: <NO-CARRIER,UP>" or "2: eth0: <UP,LOWER_UP>"
  elseif command:find "address show" then
    result.stdout = show_address(period)
  elseif command:find "address flush" and period then
    if argv[#argv] ~= "dynamic" or is_dynamic(period) then
      period.until_ms = self.c:now_ms()
    end
  elseif command:find "address replace" then
    local lifetime_s = tonumber(command:match "valid_lft (%d+)") or math.huge
    self:assign(node, address, 1000 * lifetime_s + self.late_ms)
  end
  return result
end

-- Returns the nodes that have the address, in ascending order.
function Network:list_holders(address)
  local holders = {}
  for _, node in ipairs(self.c:nodes()) do
    if self:find(address, node.id) then
      table.insert(holders, node.id)
    end
  end
  return holders
end

-- Records that a node has told its neighbors about an address, with `sh -c SCRIPT ADDRESS ...`.
function Network:run_announce(node, argv)
  local address = argv[4]
  self.announced[address] = { node = node, at_ms = self.c:now_ms() }
end

-- Returns an empty table that counts the changes of each of its fields in `counts`. It stores false
-- as nil. The values are kept in another table, because Lua calls __newindex only for an absent
-- key.
local function count_changes(counts)
  local values = {}
  return setmetatable({}, {
    __index = values,
    __newindex = function(_, key, value)
      if (value or nil) ~= values[key] then
        counts[key] = (counts[key] or 0) + 1
      end
      values[key] = value or nil
    end,
  })
end

-- Adds the model to a cluster.
function Network.attach(c)
  local net = setmetatable(
    { c = c, periods = {}, announced = {}, carrier_changes = {}, failing = {}, late_ms = 0 },
    Network
  )
  net.link_down = count_changes(net.carrier_changes)
  c:program("ip", function(node, argv)
    return net:run_ip(node.id, argv)
  end)
  c:program("sh", function(node, argv, process)
    if process.env.SERVICE_SCRIPT == "announce" then
      net:run_announce(node.id, argv)
    end
  end)
  return net
end

return Network
