-- Pauses the preferred host of bundled:vip and bundled:service during each of its first commands.
-- The command is paused too, so it can have timed out when the node resumes.
local Network = require "lib.vip_network"
local Systemd = require "moonkeeper.test.hosts.systemd"
local t = require "moonkeeper.test"

t.requires "sim" -- for c:program()

local ADDRESS, PREFER = "10.0.0.100", { "n1", "n2" }
local START_MS = 3000 -- includes the start of the coprocesses

local function vip(exclusive)
  local entry =
    { address = ADDRESS .. "/24", interface = "eth0", prefer = PREFER, exclusive = exclusive }
  return { scripts = { "bundled:vip" }, config = { addresses = { entry } } }
end

local function service()
  local entry = {
    name = "web",
    addresses = { { address = ADDRESS .. "/24", interface = "eth0" } },
    units = { "nginx.service" },
    prefer = PREFER,
  }
  return { scripts = { "bundled:service" }, config = { services = { entry } } }
end

-- Delays the exit of the command of n1 with the given number. Returns a table that then has its
-- `argv`.
local function delay_command(c, number, delay_ms)
  local victim, count = {}, 0
  local define = c.program
  function c.program(_, name, behavior)
    return define(c, name, function(node, argv, process)
      local result = behavior(node, argv, process) or {}
      count = count + (node.id == 1 and 1 or 0)
      if count == number and not victim.argv then
        victim.argv, result.run_ms = argv, delay_ms
      end
      return result
    end)
  end
  return victim
end

-- Returns false if n1 does not run that many commands when it starts.
local function check_pause(settings, number, pause_ms)
  local c <close> = t.cluster(settings)
  c.poll_ms = 25
  local victim = delay_command(c, number, pause_ms + 100)
  local net = Network.attach(c)
  Systemd.attach(c, net)
  c:start()
  c:run_until(function()
    return victim.argv or net:find(ADDRESS, 1)
  end, 10000, "the start")
  local end_ms = c:now_ms() + START_MS
  c:run_until(function()
    return victim.argv or c:now_ms() > end_ms
  end, 2 * START_MS, "the command")
  if not victim.argv then
    return false
  end
  local what = table.concat(victim.argv, " "):sub(1, 60)

  c:pause(1)
  c:run_for(pause_ms)
  c:resume(1)
  local periods = #net.periods
  local successor = net:find(ADDRESS, 2)
  c:run_for(8000)
  t.eq(net:problems(1), "", "the problems after a pause during " .. what)
  t.eq(net:list_holders(ADDRESS), { 1 }, "the holders after a pause during " .. what)
  for i = periods + 1, successor and #net.periods or 0 do
    t.le(successor.until_ms, net.periods[i].from_ms, "n1 waits for n2 after " .. what)
  end
  return true
end

-- Each pause exceeds the timeout of a command. A longer one would end an exclusive tenure.
for _, case in ipairs {
  { name = "an exclusive address", settings = vip(true), pause_ms = 3200 },
  { name = "a service", settings = service(), pause_ms = 7000 },
  { name = "a nonexclusive address", settings = vip(false), pause_ms = 3200 },
} do
  t.it(case.name .. " does not fail because its host is paused [slow]", function()
    local number = 1
    while check_pause(case.settings, number, case.pause_ms) do
      number = number + 1
    end
    t.le(10, number)
  end, { seeds = 1, timeout_ms = 900000 })

  t.it(case.name .. " moves if `ip` never assigns it", function()
    local c <close> = t.cluster(case.settings)
    local net = Network.attach(c)
    Systemd.attach(c, net)
    c:program("ip", function(node, argv)
      if node.id == 1 and argv[3] == "replace" then
        return { run_ms = math.huge }
      end
      return net:run_ip(node.id, argv)
    end)
    c:start()
    net:wait_holder(ADDRESS, 2, 8000)
    c:run_until(function()
      return net:problems(1):find "timed out"
    end, 2000, "the report")
  end)
end

for name, period in pairs { ["every call"] = 1, ["every second call"] = 2 } do
  t.it(("an address moves after one timeout if %s of `ip` hangs [slow]"):format(name), function()
    local net <close> = Network.attach(t.cluster(vip(true)))
    local c, count = net.c, 0
    c:start()
    net:wait_holder(ADDRESS, 1, 5000)
    c:run_for(START_MS)
    c:program("ip", function(node, argv)
      if node.id == 1 and argv[3] == "replace" then
        count = count + 1
        if (count - 1) % period == 0 then
          return { run_ms = math.huge }
        end
      end
      return net:run_ip(node.id, argv)
    end)
    net:wait_holder(ADDRESS, 2, 3000)
  end)
end
