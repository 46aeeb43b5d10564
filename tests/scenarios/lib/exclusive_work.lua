-- Deploys one kind of exclusive work, so that a test can hold all kinds to the same rules.
local Hosts = require "lib.systemd_hosts"
local t = require "moonkeeper.test"

local ADDRESS, UNIT, URL = "10.0.0.100", "nginx.service", "http://127.0.0.1/"
-- Failing work moves the leadership after 10, 40, 130 and 400 s. The repair occurs after 120 s.
local FIRST_MOVE_MS, SECOND_MOVE_MS, ROUND_MS = 13000, 44000, 290000
local BAD_CHECK = { check = { http = "http://127.0.0.1:8/" } }

-- `name` is that of the singleton. The work runs the program "web", or else has a `part` on its
-- host. `list` is the setting that has the `entry`. `detect_ms` is the time that an attempt on a
-- broken host can take beyond 1 s, and `host_failure_ms` is the longest interruption after a host
-- failure. `typo` has settings with which the work runs nowhere. The other durations replace the
-- defaults of failure_rule.lua.
local KINDS = {
  singleton = {
    name = "web",
    script = "tests/scenarios/scripts/web_singleton.lua",
    mock = "web",
    host_failure_ms = 25000,
    typo = { program = "wbe" },
  },
  worker = {
    name = "worker/web",
    script = "bundled:worker",
    mock = "web",
    list = "workers",
    entry = { name = "web", argv = { "web" } },
    host_failure_ms = 20000,
    typo = { argv = { "wbe" } },
  },
  leader = {
    script = "bundled:leader",
    mock = "web",
    list = "programs",
    entry = { name = "web", argv = { "web" } },
    host_failure_ms = 2500,
    move_ms = FIRST_MOVE_MS,
    two_moves_ms = SECOND_MOVE_MS,
    max_outage_ms = SECOND_MOVE_MS,
    repair_ms = ROUND_MS,
  },
  while_leader = {
    script = "tests/scenarios/scripts/web_on_leader.lua",
    mock = "web",
    host_failure_ms = 2500,
    move_ms = FIRST_MOVE_MS,
    two_moves_ms = SECOND_MOVE_MS,
    max_outage_ms = SECOND_MOVE_MS,
    repair_ms = ROUND_MS,
  },
  vip = {
    name = "vip/" .. ADDRESS,
    script = "bundled:vip",
    mock = URL,
    part = ADDRESS,
    list = "addresses",
    entry = {
      address = ADDRESS .. "/24",
      interface = "eth0",
      check = { http = URL },
      prefer = { "n1" },
    },
    detect_ms = 2000,
    host_failure_ms = 7000,
    typo = BAD_CHECK,
  },
  service = {
    name = "service/web",
    script = "bundled:service",
    mock = URL,
    part = UNIT,
    list = "services",
    entry = { name = "web", units = { UNIT }, check = { http = URL }, prefer = { "n1" } },
    detect_ms = 11000,
    max_outage_ms = 30000,
    host_failure_ms = 21000,
    typo = BAD_CHECK,
    repair_ms = 115000,
  }, -- Without start_ms, an attempt on a broken host can be extended to 90 s.
}

local Work = { KINDS = KINDS }
Work.__index = Work

function Work:__close()
  self.c:close()
end

-- Returns the node that runs the work, or nil.
function Work:find_node()
  if self.kind.part then
    return (self.hosts.net:find(self.kind.part) or {}).node
  end
  local runs = self.c:programs "web"
  return runs[1] and not runs[#runs].ended_ms and runs[#runs].node or nil
end

-- Returns the node on which the work is up, or nil.
function Work:find_working()
  local id = self:find_node()
  if id and not self.broken[id] and not self.c:node(id):is_broken(self.kind.mock) then
    return id
  end
end

function Work:wait_working(timeout_ms, id)
  return self.c:run_until(function()
    local working = self:find_working()
    return working == (id or working) and working
  end, timeout_ms, "the work is up")
end

-- Returns the number of starts, after checking that no two runs overlap.
function Work:count_starts()
  if self.kind.part then
    return self.hosts.net:count_periods(self.kind.part)
  end
  self.c:check_no_overlap { program = "web" }
  return #self.c:programs "web"
end

-- Makes the work fail on the given nodes, and repairs the others.
function Work:set_broken(...)
  self.broken = {}
  for _, id in ipairs { ... } do
    self.broken[id] = true
  end
  local id = self:find_node()
  if id and self.broken[id] and not self.kind.part then -- ends the running process
    self.c:inject { fault = "host_error", mock = "web", target = id, for_ms = 100 }
  end
end

-- Returns the causes, or another field, of the problems of all nodes that have a severity, one per
-- line.
function Work:problems(severity, field)
  local causes = {}
  for _, node in ipairs(self.c:nodes()) do
    for _, problem in ipairs(node:alive() and t.ok(node:status()).problems or {}) do
      if problem.severity == severity then
        causes[#causes + 1] = problem[field or "cause"]
      end
    end
  end
  return table.concat(causes, "\n")
end

local function control(self, name, record)
  t.ok(self.c:propose("kv", "set", { key = "mk.control/singleton/" .. name, value = record }))
end

function Work:reset()
  control(self, self.kind.name .. "/reset", { reset = self.kind.name })
end

function Work:order(state)
  control(self, self.kind.name .. "/order", { state = state, user = "ann" })
end

function Work:move(id)
  local holder =
    t.ok(self.c:query("kv", "get", { key = "lock/singleton/" .. self.kind.name .. "/holder" }))
  control(self, self.kind.name, { token = holder.version, node = "n" .. id, user = "ann" })
end

-- Deploys the work with additional settings, and returns the results of c:deploy(). Further
-- arguments are other entries of its list.
function Work:try_deploy(settings, ...)
  local entry = {}
  for _, source in ipairs { self.kind.entry or {}, settings or {} } do
    for name, value in pairs(source) do
      entry[name] = value
    end
  end
  local config = self.kind.list and { [self.kind.list] = { entry, ... } } or entry
  return self.c:deploy(
    "web",
    self.kind.script,
    { config = config, trial_ms = self.trial_ms or 1000 }
  )
end

function Work:deploy(...)
  t.ok(self:try_deploy(...))
end

-- Returns the work, its cluster and the node on which it is up.
function Work.start(kind, settings)
  local hosts = Hosts.new {}
  local c = hosts.c
  local self =
    setmetatable({ kind = KINDS[kind], hosts = hosts, c = c, broken = {}, status = 200 }, Work)
  c:http_server(URL, function(node)
    return {
      status = self.broken[node.id] and 502 or self.status,
      headers = { location = "https://web/" },
    }
  end)
  c:program("web", function(node)
    if self.broken[node.id] then
      return { run_ms = self.fails_after_ms or 300, code = 1 }
    end
    return { run_ms = math.huge }
  end)
  c:program "other"
  if not self.kind.name then
    c:allow_errors "web exited"
  end
  c:start()
  self:deploy(settings)
  c:run_for(12000)
  return self, c, self:wait_working(1000)
end

return Work
