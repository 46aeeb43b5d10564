-- Hosts with a mock unit that reads two files, which bundled:template renders from the key
-- "web/value".
--
-- The check of the second file rejects "invalid". The unit refuses to reload "refused", and exits
-- if its files differ or contain "fatal". The program "reload" restarts it, and notes an excess of
-- starts.
local t = require "moonkeeper.test"
local Hosts = require "lib.template_hosts"

local START_LIMIT = 5
local START_INTERVAL_MS = 10000

---@class TemplateUnit
---@field loaded string? The text that the unit uses, or nil if it is down.
---@field is_stopped boolean? Whether an administrator has stopped it.
---@field is_forbidden boolean? Whether bundled:service has moved it away.
---@field starts number[]

local Pair =
  { CRT = "/etc/web/crt", KEY = "/etc/web/key", set = Hosts.set, problems = Hosts.problems }
Pair.__index = Pair
Pair.__close = Hosts.__close

function Pair:read(id)
  local node = self.c:node(id)
  return { (node:read_file(Pair.CRT)), (node:read_file(Pair.KEY)) }
end

function Pair:stop(id)
  self.units[id].is_stopped = true
  self.units[id].loaded = nil
end

-- Returns the exit code.
local function load_files(self, id)
  local unit = self.units[id]
  local texts = self:read(id)
  self.loads = self.loads + 1
  if texts[1] ~= texts[2] then
    table.insert(self.mismatches, texts)
    unit.loaded = nil
  elseif texts[1] == "refused" then
    return 1
  elseif texts[1] == "fatal" then
    self.outages = self.outages + 1
    unit.loaded = nil
  else
    unit.loaded = texts[1]
  end
  return 0
end

local function run_systemctl(self, id, verb)
  local unit = self.units[id]
  local result = { run_ms = 20 }
  if verb == "show" then
    result.stdout = ("ActiveState=%s\nConditionResult=%s\n"):format(
      unit.loaded and "active" or "inactive",
      unit.is_forbidden and "no" or "yes"
    )
  elseif verb == "try-reload-or-restart" and unit.loaded then
    result.code = load_files(self, id)
  elseif verb == "restart" and not unit.is_forbidden then
    result.code = load_files(self, id)
  end
  return result
end

local function run_reload(self, id)
  local unit = self.units[id]
  if unit.is_stopped then
    return { run_ms = 20, code = 1 }
  end
  table.insert(unit.starts, self.c:now_ms())
  if
    self.c:now_ms() - (unit.starts[#unit.starts - START_LIMIT] or -math.huge) < START_INTERVAL_MS
  then
    self.has_hit_limit = true
  end
  local code = load_files(self, id)
  return { run_ms = 20, code = unit.loaded and code or 1 }
end

function Pair:is_settled(id, text)
  local unit = self.units[id]
  local texts = self:read(id)
  local node = self.c:node(id)
  if node:read_file "/etc/web/.crt.mk-undo" or node:read_file "/etc/web/.key.mk-undo" then
    return false
  end
  return texts[1] == text and texts[2] == text and (unit.is_stopped or unit.loaded == text)
end

-- Waits until all files and all units that are not stopped have the text.
function Pair:expect(text, timeout_ms)
  self.c:run_until(function()
    self.c:run_for(100)
    for id in ipairs(self.units) do
      if not self:is_settled(id, text) then
        return false
      end
    end
    return true
  end, timeout_ms or 10000, ("the hosts use %q"):format(text))
end

-- `changes` apply to both templates, unless there are `key_changes` for the second.
function Pair:deploy(changes, key_changes)
  local templates = {}
  for i, own in ipairs { changes, key_changes or changes } do
    templates[i] = Hosts.spec(own)
    templates[i].reload = own.reload
  end
  templates[1].destination = Pair.CRT
  templates[2].destination = Pair.KEY
  return self.c:deploy(
    "web",
    "bundled:template",
    { config = { templates = templates }, trial_ms = 0 }
  )
end

-- Starts n hosts, by default three, whose units use the text "a".
function Pair.new(changes, n)
  local c = t.cluster { n = n or 3, heartbeat_ms = 300 }
  local self = setmetatable({ c = c, units = {}, mismatches = {}, loads = 0, outages = 0 }, Pair)
  c:allow_user "root"
  c:program("check", function(node, argv)
    local is_invalid = argv[2]:find "key" and node:read_file(argv[2]) == "invalid"
    return { run_ms = 20, code = is_invalid and 1 or 0 }
  end)
  c:program("systemctl", function(node, argv)
    return run_systemctl(self, node.id, argv[2])
  end)
  c:program("reload", function(node)
    return run_reload(self, node.id)
  end)
  for id = 1, c.hosts do
    self.units[id] = { loaded = "initial", starts = {} }
  end
  c:start()
  self:set "a"
  t.ok(self:deploy(changes))
  self:expect "a"
  return self
end

return Pair
