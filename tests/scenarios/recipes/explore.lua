-- Explores the scripts of lua/RECIPES.md and lua/reference/kv.md, which ../explore.py saves in the working
-- directory.
local t = require "moonkeeper.test"

t.requires "sim"

local RUNS = 160

-- Waits until the value for every node is the expected one.
local function explore_until(c, values, expected)
  c:explore { for_ms = 3000, runs = RUNS }
  c:run_until(function()
    c:run_for(200)
    return values[1] == expected and values[2] == expected and values[3] == expected
  end, 40000, "every node is up to date")
end

for _, recipe in ipairs { { "motd", "motd", "a:1" }, { "services", "services/a", "server a:1;\n" } } do
  local name, key, contents = table.unpack(recipe)
  t.it(name .. ".lua writes its file on every node", function()
    local c <close>, files = t.cluster { scripts = { name .. ".lua" } }, {}
    c:program("sh", function(node, _, process) files[node.id] = process.read_stdin() end)
    c:start()
    t.ok(c:propose("kv", "set", { key = key, value = "a:1" }))
    explore_until(c, files, contents)
  end)
end

t.it("haproxy.lua loads the services that register.lua finds healthy", function()
  local c <close> = t.cluster { scripts = { "register.lua", "haproxy.lua" }, config = { address = "web:80" } }
  local counts = {}
  c:http_server("http://web/", {})
  c:program("haproxy", { run_ms = 50 })
  c:program("systemctl", function(node)
    local text = node:eval 'return mk.fs.read "/etc/haproxy/haproxy.cfg"'
    if not text then return { code = 1 } end
    counts[node.id] = select(2, text:gsub("\n  server ", ""))
  end)
  c:start()
  explore_until(c, counts, 3)
end)

t.it("journal.lua records every change of a burst, or lists the keys again after a restart", function()
  local c <close> = t.cluster {}
  c:start()
  t.ok(c:deploy("journal", "journal.lua", { trial_ms = 0 }))
  for batch = 0, 39 do
    local ops = {}
    for i = 1, 128 do ops[i] = { op = "set", key = "orders/" .. i, value = batch * 128 + i } end
    t.ok(c:propose("kv", "txn", { ops = ops }))
  end
  c:explore { for_ms = 3000, runs = 12, max_faults = 2 }
  for _, node in ipairs(c:nodes()) do
    c:run_until(function()
      c:run_for(1000)
      local text = t.ok(node:eval 'return mk.fs.read "orders.jsonl" or ""')
      t.eq(text:find '"gap"', nil)
      local changes, listings = select(2, text:gsub('"last"', "")), select(2, text:gsub('"synced"', ""))
      return changes == 40 * 128 or listings > 1
    end, 60000, "the journal is complete")
  end
end, { timeout_ms = 300000 })

t.it("sessions.lua names the leader", function()
  local c <close> = t.cluster { scripts = { "sessions.lua" } }
  c:start()
  c:monitor { max_outage_ms = 15000, poll_ms = 500, working = function()
    local found = c:query("kv", "get", { key = "sessions/leader" }, { timeout_ms = 500 })
    return found and found.value == tostring(c:leader())
  end }
  c:explore { for_ms = 3000, runs = RUNS }
end)
