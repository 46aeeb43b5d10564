-- A gauge that only leader-only work or a singleton has opened is exported only by the leader or
-- holder.
local source_app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

-- Returns the values of the gauge on the nodes that export it.
local function list_values(c, name)
  local values = {}
  for _, node in ipairs(c:nodes()) do
    values[#values + 1] = t.ok(node:metrics())[('moonkeeper_script_%s{app="app"}'):format(name)]
  end
  return values
end

local function find_holder(c)
  local notes = source_app.list_notes(c)
  return tonumber(notes[#notes]:sub(2))
end

for _, work in ipairs { "while_leader", "singleton" } do
  t.it(
    ("of mk.%s is removed after a pause, unless the app has opened it too"):format(work),
    function()
      local source = [[
      mk.metrics.gauge "shared"
      mk.%s("x", function()
        note(mk.info().id)
        mk.metrics.gauge("shared"):set(1)
        mk.metrics.counter("starts_total"):add()
        mk.task.scope(function() mk.metrics.gauge("own"):set(1) end)
      end, %s)]]
      local opts = work == "singleton" and "{ ttl_ms = 5000 }" or "nil"
      local c <close> = source_app.start(source:format(work, opts), {}, 3)
      c:run_for(2000)
      t.eq(list_values(c, "own"), { 1 })
      c:inject({ fault = "pause", target = find_holder(c), for_ms = 8000 }):wait()
      c:run_for(2000)
      t.eq(list_values(c, "own"), { 1 })
      t.eq({ #list_values(c, "shared"), list_values(c, "starts_total") }, { 3, { 1, 1 } })
    end
  )
end

t.it("is removed if two kinds of work have opened it", function()
  local c <close> = source_app.start [[
    local function work() mk.metrics.gauge("both"):set(1) end
    local singleton = mk.singleton("x", work)
    mk.timer.after(100, function()
      mk.singleton("y", function(_, self) work() singleton:stop() self:stop() end)
    end)]]
  t.eq(list_values(c, "both"), {})
end)

t.it("returns through a handle that the work has kept, unless it was removed", function()
  local c <close> = source_app.start(
    [[
    local kept, removed
    mk.while_leader("x", function()
      kept = kept or mk.metrics.gauge "kept"
      removed = removed or mk.metrics.gauge "removed"
      kept:add(1)
      removed:add(1)
    end)
    mk.timer.every(100, function()
      if kept and not mk.raft.is_leader() then kept:set(7) removed:remove() end
    end)]],
    {},
    3
  )
  local first = c:wait_leader().id
  c:transfer()
  c:run_for(1500)
  t.eq({ list_values(c, "kept"), list_values(c, "removed") }, { { 1 }, { 1 } })
  c:transfer(first)
  c:run_for(1500)
  t.eq({ list_values(c, "kept"), list_values(c, "removed") }, { { 1 }, {} })
end)

t.it("belongs to the work once a new version has moved it there [slow]", function()
  local c <close> = source_app.start("", {}, 3)
  for _, source in ipairs {
    'mk.metrics.gauge("moved"):set(1)',
    'mk.while_leader("x", function() mk.metrics.gauge("moved"):set(2) end)',
  } do
    local opts = { config = { source = source }, trial_ms = 0 }
    t.ok(c:deploy("other", "tests/scenarios/scripts/source.lua", opts))
  end
  local old = c:wait_leader()
  c:transfer()
  c:run_for(1500)
  t.eq(t.ok(old:metrics())['moonkeeper_script_moved{app="other"}'], nil)
end)

t.it("does not include the gauges of a singleton that the work has created", function()
  local c <close> = source_app.start(
    'local s mk.while_leader("x", function() s = s or mk.singleton("y", idle) end)',
    {},
    3
  )
  local old = c:wait_leader()
  c:transfer()
  c:run_for(1500)
  t.ok(t.ok(old:metrics())['moonkeeper_script_singleton_healthy{app="app",name="y"}'])
end)

t.it("of a singleton stays through a deployment, unless that removes it [slow]", function()
  local c <close> = source_app.start ""
  local function deploy(source)
    local opts = { config = { source = source }, trial_ms = 0 }
    local is_deployed = c:deploy("other", "tests/scenarios/scripts/source.lua", opts)
    c:run_for(1500)
    return is_deployed
  end
  local function read(name)
    local key = ('moonkeeper_script_singleton_%s{app="other",name="x"}'):format(name)
    return t.ok(c:node(1):metrics())[key]
  end
  for version = 1, 2 do
    t.ok(deploy('mk.singleton("x", idle) -- ' .. version))
    t.eq({ read "running", read "starts_total" }, { 1, version })
  end
  t.ok(deploy 'mk.singleton("y", idle)')
  t.eq(read "running", nil)
end)
