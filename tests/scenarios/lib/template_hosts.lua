-- Hosts on which bundled:template configures a mock service from the key "web/value".
--
-- The check rejects a file that contains "invalid". One that contains "fatal" passes the check, but
-- stops the service. With "hang", the reload never ends.
local t = require "moonkeeper.test"

local PATH = "/etc/web/web.conf"

local Hosts = { PATH = PATH, UNDO = "/etc/web/.web.conf.mk-undo" }
Hosts.__index = Hosts

function Hosts:__close()
  self.c:close()
end

function Hosts.spec(changes)
  local spec = {
    destination = PATH,
    template = '<%= get "web/value" %>',
    prefixes = { "web/" },
    check = { "check", "{file}" },
    reload = { "reload" },
    user = "root",
  }
  for name, value in pairs(changes or {}) do
    spec[name] = value or nil
  end
  return spec
end

function Hosts:deploy(changes, trial_ms)
  return self.c:deploy(
    "web",
    "bundled:template",
    { config = { templates = { Hosts.spec(changes) } }, trial_ms = trial_ms or 0 }
  )
end

function Hosts:set(value)
  self.c:run_until(function()
    return self.c:propose("kv", "set", { key = "web/value", value = value })
  end, 120000, "the value is written")
end

-- Waits until the file and the service have the text on these nodes, and no update is in progress.
function Hosts:expect(text, ids, timeout_ms)
  self.c:run_until(function()
    self.c:run_for(100)
    for _, id in ipairs(ids or { 1, 2, 3 }) do
      local node = self.c:node(id)
      if self.loaded[id] ~= text or node:read_file(PATH) ~= text then
        return false
      end
      if node:read_file(Hosts.UNDO) then
        return false
      end
    end
    return true
  end, timeout_ms or 5000, ("the hosts use %q"):format(text))
end

-- Returns the IDs of the nodes whose service has ever been given the text.
function Hosts:list_exposed(text)
  local ids = {}
  for id = 1, self.c.hosts do
    ids[#ids + 1] = (self.exposed[text] or {})[id]
  end
  return ids
end

-- Returns the problems of a node as lines of the form "SEVERITY: CAUSE".
function Hosts:problems(id)
  local lines = {}
  for _, problem in ipairs(t.ok(self.c:node(id):status()).problems) do
    if problem.code ~= "clock_skew" then
      lines[#lines + 1] = problem.severity .. ": " .. problem.cause
    end
  end
  return table.concat(lines, "\n")
end

local function reload(self, node)
  local text = node:read_file(PATH) or "(no file)"
  self.exposed[text] = self.exposed[text] or {}
  self.exposed[text][node.id] = node.id
  if text:find "hang" then
    return { run_ms = math.huge }
  end
  if text:find "fatal" or self.broken[node.id] then
    self.loaded[node.id] = nil
    return { run_ms = 100, code = 1, stderr = "cannot bind\n" }
  end
  self.loaded[node.id] = text
  return { run_ms = 200 }
end

-- Starts a cluster with the value "a". With `changes` to the settings, also deploys the template.
function Hosts.new(changes, options)
  local c = t.cluster(options or { heartbeat_ms = 300 })
  local self = setmetatable({ c = c, loaded = {}, exposed = {}, broken = {} }, Hosts)
  c:allow_user "root"
  c:program("check", function(node, argv)
    local text = node:read_file(argv[2]) or "invalid"
    return { run_ms = 50, code = text:find "invalid" and 1 or 0, stderr = "checked\n" }
  end)
  c:program("reload", function(node)
    return reload(self, node)
  end)
  c:start()
  self:set "a"
  if changes then
    t.ok(self:deploy(changes))
    self:expect "a"
  end
  return self
end

return Hosts
