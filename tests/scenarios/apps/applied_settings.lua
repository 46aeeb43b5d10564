-- What an app registers while it applies its settings has the guarantees of what its main chunk
-- registers. commit_positions.lua covers the positions of commit hooks.
local t = require "moonkeeper.test"

t.requires "sim"

local function deploy(c, code, trial_ms)
  return c:deploy(
    "app",
    "tests/scenarios/scripts/on_change.lua",
    { config = { code = code }, trial_ms = trial_ms or 0 }
  )
end

-- Runs a test twice: its next deployment starts the app, or is applied in place.
local function in_both_ways(name, fn)
  for way, is_in_place in pairs { ["main chunk"] = false, settings = true } do
    t.it(("%s (%s)"):format(name, way), function()
      local c <close> = t.cluster { n = 2 }
      c:allow_errors "broken"
      c:start()
      local leader = c:wait_leader()
      if is_in_place then
        t.ok(deploy(c, ""))
      end
      -- The present state must be more recent than the start of the app.
      t.ok(leader:eval("mk.raft.transfer_leadership(...)", "n" .. 3 - leader.id))
      c:run_for(500)
      fn(c)
    end)
  end
end

local function count_calls(c)
  c:run_for(500)
  return #c:events { name = "my.call" }
end

in_both_ways("a task's hook receives the present state unless the task has waited", function(c)
  t.ok(deploy(
    c,
    [[
    mk.task.sleep(10)
    mk.task.spawn(function()
      mk.on("leader_ready", function() mk.emit "my.call" end)
      mk.task.sleep(10)
      mk.on("leader_ready", function() mk.emit "my.call" end)
    end)]]
  ))
  t.eq(count_calls(c), 1)
end)

in_both_ways("a trial waits for the first call of an election hook", function(c)
  local _, err =
    deploy(c, [[mk.on("leader_elected", function() mk.task.sleep(4000) error "broken" end)]], 500)
  t.match(tostring(err), "broken")
end)

in_both_ways("a hook receives the events that occurred during a wait", function(c)
  t.ok(deploy(
    c,
    [[
    mk.raft.snapshot()
    mk.task.sleep(100)
    mk.on("snapshot", function() mk.emit "my.call" end)]]
  ))
  t.eq(count_calls(c), 2)
end)

in_both_ways(
  "a preemption does not let a hook overtake a later one with a higher priority",
  function(c)
    t.ok(deploy(
      c,
      [[
    mk.on("leader_ready", function() if is_prepared then mk.emit "my.call" end end)
    for _ = 1, 3000000 do end
    mk.on("leader_ready", function() is_prepared = true end, { priority = 1 })]]
    ))
    t.eq(count_calls(c), 1)
  end
)

in_both_ways("the code that registers a hook can wait for its call", function(c)
  t.ok(deploy(
    c,
    [[
    local called = mk.task.event()
    mk.on("leader_elected", function() called:set() end)
    for _ = 1, 3000000 do end
    if called:wait(10000) then mk.emit "my.call" end]]
  ))
  t.eq(count_calls(c), 2)
end)

for label, options in pairs { ["a named"] = "{ name = 'h' }", ["an unnamed"] = "{}" } do
  t.it(
    label .. " election hook that was failing keeps its exemption and its error [slow]",
    function()
      local c <close> = t.cluster { n = 1 }
      c:allow_errors "broken"
      c:start()
      local function find_subject()
        for _, problem in ipairs(c:node(1):status().problems) do
          if problem.code == "hook_failing" then
            return problem.subject
          end
        end
      end
      local code = ([[
      if hook then hook:remove() end
      function fail() assert(mk.kv.get "k", "broken") end
      hook = mk.on("leader_ready", fail, %s)]]):format(options)
      t.ok(c:propose("kv", "set", { key = "k", value = 1 }))
      t.ok(deploy(c, code))
      t.ok(c:propose("kv", "delete", { key = "k" }))
      c:stop(1)
      c:restart(1)
      c:run_for(15000)
      local subject = t.ok(find_subject())
      t.ok(deploy(c, code .. " -- another version", 2000))
      t.eq(find_subject(), subject)
      local _, err = deploy(c, code .. " mk.on('leader_ready', fail)", 2000)
      t.match(tostring(err), "broken", "an additional hook has no exemption")
    end
  )
end
