-- A cluster that runs scripts/archiver.lua, and the server that it reports to.
local t = require "moonkeeper.test"

local archive = { SCRIPT = "tests/scenarios/scripts/archiver.lua", RETRY_MAX_MS = 10000 }

local Archive = {}
Archive.__index = Archive

--- Returns what a hook has delivered from a node, separated by spaces.
function Archive:list(id, label)
  return table.concat(self.received[id .. (label or "a")] or {}, " ")
end

--- Sets the key to each value, and returns the log index of the last write.
function Archive:write(...)
  local index
  for _, value in ipairs { ... } do
    index = t.ok(self.c:propose("kv", "set", { key = "k", value = value })).index
  end
  return index
end

--- Returns the problem of a node with this code, or nil.
function Archive:problem(id, code)
  for _, problem in ipairs(t.ok(self.c:node(id):status()).problems) do
    if problem.code == code then
      return problem
    end
  end
end

--- Returns a running cluster and its archive. The archive refuses the labels in the set `down`, and
--- takes `delay_ms` for each request. See lib.apps for the first argument.
function archive.start(app, options, config)
  local self = setmetatable({ received = {}, down = {} }, Archive)
  self.c = app.start(options, config, function(c)
    c:allow_errors "the archive is down"
    c:http_server("http://archive.example/", function(node, request)
      local label = request.url:match "%w+$"
      if self.down[label] then
        return { status = 503 }
      end
      self.received[node.id .. label] = self.received[node.id .. label] or {}
      table.insert(self.received[node.id .. label], request.body)
      if self.delay_ms then
        c:run_for(self.delay_ms)
      end
    end)
  end)
  self.c:run_for(500)
  return self.c, self
end

return archive
