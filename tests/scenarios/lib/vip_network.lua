-- A cluster that runs bundled:vip or bundled:service against a model of `ip` and the kernel.
local Model = require "moonkeeper.test.hosts.network"
local t = require "moonkeeper.test"

local Network = setmetatable({}, Model)
Network.__index = Network

function Network:__close()
  self.c:close()
end

-- Returns the number of times that the address was added, after checking that no two periods
-- overlap.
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
    causes[#causes + 1] = problem.cause:gsub('^app "%l+": ', "")
  end
  return table.concat(causes, "\n")
end

function Network:metric(node, name, address)
  return t.ok(self.c:node(node):metrics())[('moonkeeper_script_singleton_%s{app="vip",name="vip/%s"}'):format(
    name,
    address
  )]
end

function Network.attach(c)
  return setmetatable(Model.attach(c), Network)
end

function Network.new(addresses, app)
  return Network.attach(
    t.cluster { scripts = { app or "bundled:vip" }, config = { addresses = addresses } }
  )
end

return Network
