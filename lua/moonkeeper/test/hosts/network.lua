-- A model of `ip` and the kernel, for bundled:vip and bundled:service. It records the periods in which each
-- node has each address. A period ends when the address is removed or its lifetime expires.
local Network = {}
Network.__index = Network

-- Returns the current assignment of an address to a node as { node, address, from_ms, until_ms }, or nil.
function Network:find(address, node)
  for _, period in ipairs(self.periods) do
    if
      period.address == address
      and period.node == (node or period.node)
      and self.c:now_ms() < period.until_ms
    then
      return period
    end
  end
end

function Network:assign(node, address, lifetime_ms)
  local period = self:find(address, node)
    or { node = node, address = address, from_ms = self.c:now_ms() }
  if not period.until_ms then
    table.insert(self.periods, period)
  end
  period.until_ms = self.c:now_ms() + lifetime_ms
end

function Network:run_ip(node, argv)
  local command, result = table.concat(argv, " "), { run_ms = { 1, 3 } }
  local address = command:match " to (%S+)" or command:match "replace (%S+)/"
  local period = address and self:find(address, node)
  if self.failing[node] and command:find(self.failing[node]) then
    result.code, result.stderr = 2, "RTNETLINK answers: Operation not permitted\n"
  elseif command:find "link show" then
    local is_down = self.link_down[node] == true or self.link_down[node] == argv[#argv]
    result.stdout = is_down and "2: eth0: <NO-CARRIER,UP>" or "2: eth0: <UP,LOWER_UP>"
  elseif command:find "address show" then
    local flags = period and period.until_ms < math.huge and " dynamic " or ""
    result.stdout = period and ("2: eth0 inet %s/16%s"):format(address, flags) or ""
  elseif command:find "address flush" and period then
    if argv[#argv] ~= "dynamic" or period.until_ms < math.huge then
      period.until_ms = self.c:now_ms()
    end
  elseif command:find "address replace" then
    self:assign(node, address, 1000 * (command:match "valid_lft (%d+)" or math.huge) + self.late_ms)
  end
  return result
end

-- Returns the nodes that have the address, in ascending order.
function Network:list_holders(address)
  local holders = {}
  for _, node in ipairs(self.c:nodes()) do
    holders[#holders + 1] = self:find(address, node.id) and node.id
  end
  return holders
end

function Network:run_announce(node, argv)
  self.announced[argv[4]] = { node = node, at_ms = self.c:now_ms() }
end

-- Adds the model to a cluster. In `link_down`, a node maps to the name of an interface, or to true for all.
function Network.attach(c)
  local net = setmetatable(
    { c = c, periods = {}, announced = {}, failing = {}, link_down = {}, late_ms = 0 },
    Network
  )
  c:program("ip", function(node, argv)
    return net:run_ip(node.id, argv)
  end)
  c:program("sh", function(node, argv)
    net:run_announce(node.id, argv)
  end)
  return net
end

return Network
