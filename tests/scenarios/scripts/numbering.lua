-- Reads a counter once per run and then advances it with fenced writes, of which one is always in
-- flight.
local mk = require "moonkeeper"

local config = mk.config.declare {
  kind = { type = "string" },
  version = { type = "integer", default = 0 },
}

local function count(fence)
  local n = assert(mk.raft.query("kv", "get", { key = "last" }, { timeout_ms = 60000 })).value or 0
  mk.emit "numbering.started"
  local must_fail = mk.task.event()
  mk.on("numbering.fail", function()
    must_fail:set()
  end)
  mk.task.spawn(function()
    must_fail:wait()
    error "planned failure"
  end)
  while true do
    n = n + 1
    local result = mk.kv.set("last", n, { fence = fence, previous = true, timeout_ms = 60000 })
    if not result then
      mk.task.event():wait()
    end
    if n > 1 and result.previous.value ~= n - 1 then
      error(n .. " was stored twice")
    end
  end
end

if config.kind == "singleton" then
  mk.singleton("count", count)
elseif config.kind == "lock" then
  mk.task.spawn(mk.lock.with, "count", count)
elseif config.kind == "renamed work" then
  mk.while_leader("count" .. config.version, count)
else
  mk.while_leader("count", function(lead)
    count(config.kind == "token" and { token = lead.token, key = lead.key } or lead)
  end)
end
