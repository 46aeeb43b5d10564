-- A cluster that runs bundled:vip or bundled:service against a model of `ip` and the kernel.
local t = require "moonkeeper.test"

local Network = {}
Network.__index = Network

function Network:__close()
  self.c:close()
end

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

-- Returns the number of times that the address was added, after checking that no two periods overlap.
function Network:count_periods(address)
  local count, previous = 0, nil
  for _, period in ipairs(self.periods) do
    if period.address == address then
      t.le(
        previous and previous.until_ms or 0,
        period.from_ms,
        "the previous holder no longer has " .. address
      )
      count, previous = count + 1, period
    end
  end
  return count
end

-- Returns the nodes that have the address, in ascending order.
function Network:list_holders(address)
  local holders = {}
  for _, node in ipairs(self.c:nodes()) do
    holders[#holders + 1] = self:find(address, node.id) and node.id
  end
  return holders
end

-- Waits until the node has the address and has announced it.
function Network:wait_announced(address, node, timeout_ms)
  self.c:run_until(function()
    local period, last = self:find(address, node), self.announced[address]
    return period and last and last.node == node and last.at_ms >= period.from_ms
  end, timeout_ms, ("n%d announces %s"):format(node, address))
end

-- Also checks that no two nodes have ever had the address at once.
function Network:wait_holder(address, node, timeout_ms)
  self:wait_announced(address, node, timeout_ms)
  self:count_periods(address)
end

function Network:problems(node)
  local causes = {}
  for _, problem in ipairs(t.ok(self.c:node(node):status()).problems) do
    causes[#causes + 1] = problem.cause:gsub('^application "%l+": ', "")
  end
  return table.concat(causes, "\n")
end

function Network:metric(node, name, address)
  return t.ok(self.c:node(node):metrics())[('moonkeeper_script_singleton_%s{app="vip",name="vip/%s"}'):format(
    name,
    address
  )]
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

function Network.new(addresses, app)
  return Network.attach(
    t.cluster { scripts = { app or "bundled:vip" }, config = { addresses = addresses } }
  )
end

return Network
