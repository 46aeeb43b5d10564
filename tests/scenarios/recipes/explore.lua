-- Explores the scripts of the manual, which ../explore.py saves in the working directory.
local mk = require "moonkeeper"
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

t.it("haproxy.lua loads the services that register.lua finds healthy", function()
  local c <close> = t.cluster {
    config = { address = "10.0.0.9:80" },
    scripts = { "register.lua", { script = "bundled:template", config = require "haproxy" } },
  }
  local counts = {}
  c:allow_user "root"
  c:http_server("http://10.0.0.9/", {})
  c:program("systemctl", { run_ms = 5, stdout = "ActiveState=active\n" })
  c:program("haproxy", { run_ms = 50 })
  c:program("sh", function(node)
    local text = node:read_file "/etc/haproxy/haproxy.cfg"
    if not text then
      return { code = 1 }
    end
    counts[node.id] = select(2, text:gsub("\n  server ", ""))
  end)
  c:start()
  explore_until(c, counts, 3)
end)

-- Deploys an app that publishes the name of the leader. read_name(node) returns what it has
-- published.
local function explore_leader_names(c, name, read_name)
  c:start()
  t.ok(c:deploy(name, name .. ".lua", { trial_ms = 0 }))
  local operator = mk.task.spawn(function()
    c:run_for(1000)
    local leader = c:leader() -- The faults may have left none.
    if leader then
      c:transfer(leader.id % 3 + 1)
    end
  end)
  c:explore { for_ms = 3000, runs = RUNS }
  operator:join()
  c:run_until(function()
    c:run_for(500)
    local leader = tostring(c:leader())
    for _, node in ipairs(c:nodes()) do
      if read_name(node) ~= leader then
        return false
      end
    end
    return true
  end, 60000, "every host has the name of the leader")
end

t.it("leader_name.lua keeps the name of the leader on every host", function()
  local c <close> = t.cluster {}
  explore_leader_names(c, "leader_name", function(node)
    return node:eval 'return mk.fs.read "leader"'
  end)
end)

t.it("proxy.lua tells every proxy where the leader is", function()
  local c <close>, proxies = t.cluster {}, { { term = 0 }, { term = 0 }, { term = 0 } }
  c:http_server("http://127.0.0.1:8080/", function(node, request)
    local update = mk.json.decode(request.body)
    if update.term >= proxies[node.id].term then
      proxies[node.id] = update
    end
  end)
  explore_leader_names(c, "proxy", function(node)
    return proxies[node.id].leader
  end)
end)

-- Returns the values in a node's audit log, without repetitions.
local function read_audit_log(node)
  local values, last = {}, 0
  for index, value in
    t.ok(node:eval 'return mk.fs.read "audit.log" or ""'):gmatch "(%d+) %S+ (%w+)%.\n"
  do
    if tonumber(index) > last then
      values[#values + 1], last = value, tonumber(index)
    end
  end
  return table.concat(values, " ")
end

for _, variant in ipairs { { "audit", "1 2 3 4 5" }, { "audit_from_index", "early 1 2 3 4 5" } } do
  local name, expected = table.unpack(variant)
  t.it(name .. ".lua records the applied writes on every host", function()
    local c <close> = t.cluster {}
    local function set(value, version)
      local args = { key = "balance/a", value = value .. ".", if_version = version }
      repeat
        local _, err = c:propose("kv", "set", args, { idempotency_key = "write " .. value })
      until not err or err.code == "conflict"
    end
    c:start()
    set "early"
    t.ok(c:deploy(name, name .. ".lua", { trial_ms = 0 }))
    c:run_for(1000)
    local client = mk.task.spawn(function()
      for i = 1, 5 do
        c:run_for(500)
        set(i)
        set("rejected" .. i, 0)
      end
    end)
    c:explore { for_ms = 3000, runs = RUNS }
    client:join()
    for _, node in ipairs(c:nodes()) do
      c:run_until(function()
        c:run_for(500)
        return read_audit_log(node) == expected
      end, 60000, "the audit log is complete")
    end
  end)
end

t.it(
  "journal.lua records every change of a burst, or lists the keys again after a restart",
  function()
    local c <close> = t.cluster {}
    c:start()
    t.ok(c:deploy("journal", "journal.lua", { trial_ms = 0 }))
    for batch = 0, 39 do
      local ops = {}
      for i = 1, 128 do
        ops[i] = { op = "set", key = "orders/" .. i, value = batch * 128 + i }
      end
      t.ok(c:propose("kv", "txn", { ops = ops }))
    end
    c:explore { for_ms = 3000, runs = 12, max_faults = 2 }
    for _, node in ipairs(c:nodes()) do
      c:run_until(function()
        c:run_for(1000)
        local text = t.ok(node:eval 'return mk.fs.read "orders.jsonl" or ""')
        t.eq(text:find '"gap"', nil)
        local changes, listings =
          select(2, text:gsub('"last"', "")), select(2, text:gsub('"synced"', ""))
        return changes == 40 * 128 or listings > 1
      end, 60000, "the journal is complete")
    end
  end,
  { timeout_ms = 300000 }
)
