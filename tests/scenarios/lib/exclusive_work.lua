-- Deploys one kind of exclusive work, so that a test can hold all kinds to the same rules.
local Hosts = require "lib.systemd_hosts"
local t = require "moonkeeper.test"

local ADDRESS, UNIT, URL = "10.0.0.100", "nginx.service", "http://127.0.0.1/"

local KINDS = {
  singleton = { name = "web", script = "tests/scenarios/scripts/web_singleton.lua", mock = "web" },
  worker = { name = "worker/web", script = "bundled:worker", mock = "web", list = "workers",
    entry = { name = "web", argv = { "web" }, sticky = true } },
  leader = { script = "bundled:leader", mock = "web", list = "programs",
    entry = { name = "web", argv = { "web" } } },
  vip = { name = "vip/" .. ADDRESS, script = "bundled:vip", mock = URL, part = ADDRESS, list = "addresses",
    entry = { address = ADDRESS .. "/24", interface = "eth0", check = { http = URL }, prefer = { "n1" } } },
  service = { name = "service/web", script = "bundled:service", mock = URL, part = UNIT, list = "services",
    entry = { name = "web", units = { UNIT }, check = { http = URL }, prefer = { "n1" } } },
}

local Work = {}
Work.__index = Work

function Work:__close() self.c:close() end

-- Returns the node that runs the work, or nil.
function Work:find_node()
  if self.kind.part then return (self.hosts.net:find(self.kind.part) or {}).node end
  local runs = self.c:programs "web"
  return runs[1] and not runs[#runs].ended_ms and runs[#runs].node or nil
end

-- Returns the node on which the work is up, or nil.
function Work:find_working()
  local id = self:find_node()
  if id and not self.broken[id] and not self.c:node(id):is_broken(self.kind.mock) then return id end
end

function Work:wait_working(timeout_ms, id)
  return self.c:run_until(function()
    local working = self:find_working()
    return working == (id or working) and working
  end, timeout_ms, "the work is up")
end

-- Returns the number of starts, after checking that no two runs overlap.
function Work:count_starts()
  if self.kind.part then return self.hosts.net:count_periods(self.kind.part) end
  self.c:check_no_overlap { program = "web" }
  return #self.c:programs "web"
end

-- Makes the work fail on the given nodes, and repairs the others.
function Work:set_broken(...)
  self.broken = {}
  for _, id in ipairs { ... } do self.broken[id] = true end
  local id = self:find_node()
  if id and self.broken[id] and not self.kind.part then -- ends the running process
    self.c:inject { fault = "host_error", mock = "web", target = id, for_ms = 100 }
  end
end

-- Returns the causes, or another field, of the problems of all nodes that have a severity, one per line.
function Work:problems(severity, field)
  local causes = {}
  for id = 1, 3 do
    for _, problem in ipairs(t.ok(self.c:node(id):status()).problems) do
      if problem.severity == severity then causes[#causes + 1] = problem[field or "cause"] end
    end
  end
  return table.concat(causes, "\n")
end

local function control(self, name, record)
  t.ok(self.c:propose("kv", "set", { key = "mk.control/singleton/" .. name, value = record }))
end

function Work:reset() control(self, self.kind.name .. "/reset", { reset = self.kind.name }) end

function Work:move(id)
  local holder = t.ok(self.c:query("kv", "get", { key = "lock/singleton/" .. self.kind.name .. "/holder" }))
  control(self, self.kind.name, { token = holder.version, node = "n" .. id, user = "ann" })
end

-- Deploys the work with additional settings. Further arguments are other entries of its list.
function Work:deploy(settings, ...)
  local entry = {}
  for _, source in ipairs { self.kind.entry or {}, settings or {} } do
    for name, value in pairs(source) do entry[name] = value end
  end
  local config = self.kind.list and { [self.kind.list] = { entry, ... } } or entry
  t.ok(self.c:deploy("web", self.kind.script, { config = config, trial_ms = 1000 }))
end

-- Returns the work, its cluster and the node on which it is up.
function Work.start(kind, settings)
  local hosts = Hosts.new {}
  local c = hosts.c
  local self = setmetatable({ kind = KINDS[kind], hosts = hosts, c = c, broken = {}, status = 200 }, Work)
  c:http_server(URL, function(node)
    return { status = self.broken[node.id] and 502 or self.status, headers = { location = "https://web/" } }
  end)
  c:program("web", function(node)
    if self.broken[node.id] then return { run_ms = self.fails_after_ms or 300, code = 1 } end
    return { run_ms = math.huge }
  end)
  if kind == "leader" then c:allow_errors "web exited" end
  c:start()
  self:deploy(settings)
  c:run_for(12000)
  return self, c, self:wait_working(1000)
end

return Work
