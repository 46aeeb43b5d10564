-- Scripts with one bug in an election hook or at the start of exclusive work, which the setting
-- is_corrected removes. tests/scenarios/explore.py checks that a short search finds the bugs,
-- whenever it begins.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"

local RECOVERY_MS = 60000
-- A member is online again only after several seconds.
local INTERVALS_MS = { missing_backend = 10000 }

local STARTS = {
  fresh = function() end,
  elected = function(c)
    c:wait_leader()
  end,
  settled = function(c)
    c:wait_leader()
    c:run_for(2000)
  end,
}

-- Defines the mocks, and returns their state. `set VALUE [NAME]` changes a lasting setting of its
-- host.
local function model_services(c)
  local world = { hosts = { {}, {}, {} }, token = 0, notices = {} }
  c:program("set", function(node, argv)
    world.hosts[node.id][argv[3] or "value"] = argv[2]
    return { run_ms = 30 }
  end)
  c:program("write", function(node)
    t.eq(world.hosts[node.id].value, "mounted", "BUG: the volume")
  end)
  c:program("prepare", { run_ms = 200 })
  c:program "server"
  c:http_server("http://registry.example/", function(_, request)
    local update = mk.json.decode(request.body)
    if (update.token or world.token) >= world.token then
      world.name, world.token = update.name, update.token or world.token
    end
  end)
  c:http_server("http://chat.example/", function(_, request)
    local notice = mk.json.decode(request.body)
    t.ok(notice.is_idempotent or not world.notices[notice.id], "BUG: a notice was repeated")
    world.notices[notice.id] = true
  end)
  return world
end

-- Returns a goal that holds if is_correct(settings, node, leader) does for each host.
local function on_each_host(is_correct)
  return function(c, world)
    for id, settings in ipairs(world.hosts) do
      if not is_correct(settings, c:node(id), c:wait_leader()) then
        return false
      end
    end
    return true
  end
end

local only_leader_is_primary = on_each_host(function(settings, node, leader)
  return (settings.value == "primary") == (node == leader)
end)

local nothing_is_closed = on_each_host(function(settings)
  for _, value in pairs(settings) do
    if value == "closed" then
      return false
    end
  end
  return true
end)

local function checked_by_mock()
  return true
end

-- The condition that each script must reach after the faults.
local goals = {
  dropped_demotion = only_leader_is_primary,
  forgotten_demotion = only_leader_is_primary,
  overtaken_promotion = only_leader_is_primary,
  failed_thaw = nothing_is_closed,
  forgotten_freeze = nothing_is_closed,
  missing_backend = nothing_is_closed,
  unrecorded_hold = nothing_is_closed,
  failed_takeover = checked_by_mock,
  repeated_notice = checked_by_mock,
  repeated_page = checked_by_mock,
  skipped_mount = checked_by_mock,
}

goals.stale_upstream = on_each_host(function(settings, _, leader)
  return settings.value == tostring(leader)
end)

goals.skipped_term = on_each_host(function(settings, _, leader)
  return tonumber(settings.value) == leader:term()
end)

function goals.stale_record(c, world)
  return world.name == tostring(c:wait_leader())
end

function goals.stale_key(c)
  return t.ok(c:query("kv", "get", { key = "leader" })).value == tostring(c:wait_leader())
end

function goals.stale_address(c, world)
  local server = table.remove(c:programs "server")
  return server and world.name == "n" .. server.node
end

local function define(version, name, start)
  t.it(("%s %s, %s"):format(version, name, start), function()
    local c <close> = t.cluster {
      scripts = { "hooks/" .. name .. ".lua" },
      config = { is_corrected = version == "corrected" },
    }
    local world = model_services(c)
    c:start()
    STARTS[start](c)
    c:explore { for_ms = INTERVALS_MS[name] or 5000, runs = 32 }
    c:run_until(function()
      c:run_for(500)
      return goals[name](c, world)
    end, RECOVERY_MS, "BUG: the goal is reached")
  end, { modes = { "sim" }, timeout_ms = 120000 })
end

for name in pairs(goals) do
  for start in pairs(STARTS) do
    define("buggy", name, start)
    define("corrected", name, start)
  end
end
