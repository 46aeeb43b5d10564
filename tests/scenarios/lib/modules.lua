-- Unit tests of the modules of bundled scripts, with a fake of the API.
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local transcript = require "lib.transcript"

package.path = package.path .. ";scripts/?.lua"

local NOW_MS = 1000000

local modules = { NOW_MS = NOW_MS }

-- Returns a fake of the API on node n1, with stopped clocks and the keys in its field `keys`.
function modules.new_node()
  local node = fakes.extend(
    "moonkeeper",
    { keys = {}, kv = {}, cluster = {}, raft = {}, health = {}, time = {} }
  )
  function node.info()
    return { id = "n1", app = "app", cluster = "c" }
  end
  function node.on_reload() end
  for _, clock in ipairs { "now_ms", "wall_ms", "cluster_time_ms" } do
    node.time[clock] = function()
      return NOW_MS
    end
  end
  function node.kv.get(key)
    if node.keys[key] then
      return (mk.msgpack.decode(mk.msgpack.encode(node.keys[key])))
    end
  end
  function node.kv.set(key, value)
    node.keys[key] = value
    return { version = 1 }
  end
  function node.cluster.handle() end
  function node.cluster.call(id)
    return (node.answers or {})[id]
  end
  function node.cluster.members()
    return { { id = "n1", is_leader = true }, { id = "n2" }, { id = "n3" } }
  end
  function node.raft.status()
    return { leader_id = node.leader_id or nil, term = 5 }
  end
  function node.health.status()
    return node.status or {}
  end
  function node.health.monitor(check)
    node.check = check
  end
  function node.kv.list(prefix)
    local items = {}
    for key, value in pairs(node.keys) do
      if key:sub(1, #prefix) == prefix then
        items[#items + 1] = { key = key, value = value }
      end
    end
    return items, nil, { more = false }
  end
  node.saved, node.leader_id, node.answers, node.status = "process", "n2", false, false
  return node
end

-- Checks a transcript whose commands are Lua expressions or statements. They can use the module as
-- `m`, the fake API as `node`, and the time on its clocks as `NOW`.
function modules.check(module, name, text)
  t.it(("%s %s"):format(module, name), function()
    local node = modules.new_node()
    fakes.reverse_pairs()
    local environment =
      { node = node, mk = mk, NOW = NOW_MS, m = fakes.require(module, { moonkeeper = node }) }
    setmetatable(environment, { __index = _G })
    transcript.check(text, function(out, command)
      local chunk = load("return " .. command, "=test", "t", environment)
        or assert(load(command, "=test", "t", environment))
      local results = table.pack(chunk())
      if results.n > 0 then
        out:add(table.unpack(results, 1, results.n))
      end
    end)
  end)
end

return modules
