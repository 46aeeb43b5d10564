-- Work that keeps running either outlasts an election or refuses its settings.
local t = require "moonkeeper.test"
local Hosts = require "lib.systemd_hosts"
local KINDS = require("lib.exclusive_work").KINDS

t.requires "sim"

local SLOW_ELECTIONS = { 3000, 3600 }

local ROLE = [[
  local ttl_ms, timeouts = %s, { %s }
  return mk.singleton("role", function()
    for _, ms in ipairs(timeouts) do mk.exec.defer({ "demote" }, { timeout_ms = ms or nil }) end
    mk.exec.run { "work" }
  end, { ttl_ms = ttl_ms }) and true ]]

-- Cuts off the leader while it is another node than the holder.
local function hold_elections(c, holder)
  for _ = 1, 3 do
    local leader = holder % 3 + 1
    t.ok(c:transfer(leader))
    c:run_for(math.random(1000, 2000))
    c:isolate(leader)
    c:run_for(5000)
    c:heal()
    c:run_for(1000)
  end
end

-- Returns the error of a singleton with these settings, or nil after checking that it outlasts
-- elections.
local function try_role(election_ms, ttl_ms, timeouts)
  local c <close> = t.cluster { election_ms = election_ms }
  c:program "work"
  c:program("demote", { run_ms = 10 })
  c:allow_errors "cannot defer"
  c:start()
  c:wait_leader()
  local created, err = c:node(1):eval(ROLE:format(ttl_ms, timeouts))
  if not created then
    return tostring(err)
  end
  c:run_for(3000)
  if #c:programs "work" == 0 then
    return t.ok(c:node(1):status()).problems[1].cause
  end
  hold_elections(c, 1)
  t.eq({ #c:programs "work", #c:programs "demote" }, { 1, 0 })
end

t.it("a singleton refuses a TTL that an election can exhaust, and names one that works", function()
  local ttl_ms = t.ok(try_role(nil, 2000, ""):match "Set ttl_ms to at least (%d+)$")
  t.eq(try_role(nil, ttl_ms, ""), nil)
  t.match(try_role(nil, ttl_ms - 100, ""), "an election of 1200 ms")
end, { timeout_ms = 300000 })

t.it("faster elections allow a shorter TTL [slow]", function()
  t.eq(try_role({ 150, 170 }, 2000, ""), nil)
end, { timeout_ms = 300000 })

t.it(
  "a cleanup that leaves no time for an election is refused with values that work [slow]",
  function()
    for _, election_ms in ipairs { { 1000, 1200 }, SLOW_ELECTIONS } do
      local ttl_ms, timeout_ms =
        try_role(election_ms, 10000, 6000):match "at least (%d+), .* at most (%d+)"
      t.eq(try_role(election_ms, ttl_ms, 6000), nil)
      t.eq(try_role(election_ms, 10000, timeout_ms), nil)
    end
  end,
  { seeds = 3, timeout_ms = 300000 }
)

t.it("the default time limits of cleanup commands leave time for an election [slow]", function()
  t.eq(try_role(nil, nil, "false, false, false, false"), nil)
  t.eq(try_role(SLOW_ELECTIONS, nil, "false, false"), nil)
end, { timeout_ms = 300000 })

for name, setting in pairs { worker = "lease_ms", vip = "ttl_ms", service = "ttl_ms" } do
  t.it(name .. " adapts its default and its minimum to slow elections [slow]", function()
    local kind, hosts = KINDS[name], Hosts.new { election_ms = SLOW_ELECTIONS }
    local c <close> = hosts.c
    local entry = { [setting] = name == "service" and 7000 or 4000, nodes = { "n1" } }
    for key, value in pairs(kind.entry) do
      entry[key] = key ~= "check" and value or nil
    end
    local function deploy()
      return c:deploy("web", kind.script, { config = { [kind.list] = { entry } }, trial_ms = 1000 })
    end
    local function count_starts()
      return kind.part and hosts.net:count_periods(kind.part) or #c:programs "web"
    end
    c:program "web"
    c:allow_errors "must be at least"
    c:start()
    local min_ms = t.ok(tostring(select(2, deploy())):match(setting .. ".- must be at least (%d+)"))
    for starts, value in ipairs { tonumber(min_ms), false } do
      entry[setting] = value or nil
      t.ok(deploy())
      c:run_for(5000)
      hold_elections(c, 1)
      t.eq(count_starts(), starts)
    end
  end, { seeds = 3, timeout_ms = 300000 })
end
