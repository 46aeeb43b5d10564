-- Leader-only work that keeps failing is an error, and is tried on other nodes.
local t = require "moonkeeper.test"

t.requires "sim"

local URL, LONG = "http://feed.example/", { timeout_ms = 1200000 }

local c, is_broken, posts

local function start(config)
  c, is_broken, posts = t.cluster {}, {}, 0
  c:allow_errors "rejected"
  c:http_server(URL, function(node)
    if is_broken[node.id] then
      return { status = 502 }
    end
    posts = posts + 1
  end)
  c:program("feed", { run_ms = 25000 })
  c:start()
  c:run_for(1000)
  t.ok(c:deploy("poster", "scripts/poster.lua", { config = config, trial_ms = 0 }))
  return c:wait_leader()
end

local function count_posts()
  return posts
end

local function find_error()
  for _, node in ipairs(c:nodes()) do
    for _, problem in ipairs(node:is_running() and t.ok(node:status()).problems or {}) do
      if problem.code:find "^leader_work_" then
        return problem.cause
      end
    end
  end
end

for _, n in ipairs { 1, 3 } do
  t.it(
    ("that each of %d nodes releases causes few elections, and is an error [slow]"):format(n),
    function()
      c = t.cluster { n = n, scripts = { "scripts/releaser.lua" } }
      c:start()
      c:run_for(25000)
      -- Each node may step down once before it knows that the others are online. One round follows.
      t.le(c:wait_leader():term(), 2 * n)
      t.le(#c:events { name = "releaser.started" }, 12)
      t.match(find_error(), "it has released the leadership")
    end
  )
end

t.it(
  "that is released after it has returned causes few elections, and is an error [slow]",
  function()
    c = t.cluster { scripts = { "scripts/releaser.lua" }, config = { returns = true } }
    c:start()
    c:run_for(6000)
    local term = c:wait_leader():term()
    c:run_for(19000)
    t.eq(c:leader():term(), term)
    t.match(find_error(), "it has released the leadership")
  end
)

t.it("that is released after it has returned stays on the node that keeps it [slow]", function()
  c = t.cluster { scripts = { "scripts/releaser.lua" }, config = { returns = true, keeper = "n1" } }
  c:start()
  c:run_for(6000)
  local term = c:wait_leader():term()
  c:run_for(40000)
  t.eq({ c:leader().id, c:leader():term(), find_error() }, { 1, term })
end)

t.it("that is released moves to the node that keeps it", function()
  c = t.cluster { scripts = { "scripts/releaser.lua" }, config = { keeper = "n1" } }
  c:start()
  c:run_for(6000)
  t.eq({ c:wait_leader().id, find_error() }, { 1 })
end)

t.it("that is released after a long run moves, although its cleanup is slow [slow]", function()
  c = t.cluster {
    scripts = { "scripts/releaser.lua" },
    config = { work_ms = 15000, cleanup_ms = 1500 },
  }
  c:start()
  local first = c:wait_leader()
  c:run_for(20000)
  t.ne(c:wait_leader().id, first.id)
  t.eq(#c:events { name = "releaser.started", node = first.id }, 1)
end)

t.it("moves to the only node on which it works, and stays there [slow]", function()
  local first = start()
  local healthy = (first.id + math.random(0, 1)) % 3 + 1
  for id = 1, 3 do
    is_broken[id] = id ~= healthy
  end
  c:monitor { working = count_posts, max_outage_ms = 3500 }
  for _ = 1, 40 do
    c:run_for(1000)
    t.eq(find_error(), nil)
  end
  t.eq(c:leader().id, healthy)
end, { seeds = 4 })

t.it(
  "moves every 30 s if it fails everywhere, stays an error, and recovers quickly [slow]",
  function()
    local term = start():term()
    is_broken = { true, true, true }
    local monitor = c:monitor { working = count_posts, max_unreported_ms = 12000, clear_ms = 16000 }
    c:run_for(600000)
    t.match(find_error(), "poster/post keeps failing: .*rejected")
    t.eq(c:leader():term() - term, 21, "elections")
    local before = posts
    is_broken = {}
    c:run_until(function()
      return posts > before
    end, 10100)
    monitor:stop()
  end,
  LONG
)

t.it("returns to a node on which it has not failed, even during a pause [slow]", function()
  local healthy = start().id % 3 + 1
  for id = 1, 3 do
    is_broken[id] = id ~= healthy
  end
  c:run_for(6000)
  t.eq(c:leader().id, healthy)
  c:stop(healthy)
  c:run_for(8000)
  c:restart(healthy)
  local before = posts
  c:run_until(function()
    return posts > before
  end, 4000)
end, { seeds = 4 })

t.describe("beside healthy work", function()
  local function count_elections(for_ms)
    local term = c:wait_leader():term()
    c:run_for(for_ms)
    return c:wait_leader():term() - term
  end

  t.it("tries each node once, and again after a deployment [slow]", function()
    start { has_neighbor = true }
    is_broken = { true, true, true }
    t.eq(count_elections(45000), 2)
    t.match(find_error(), "not to restart poster/neighbor; make it a singleton")
    is_broken = {}
    t.ok(
      c:deploy(
        "poster",
        "scripts/poster.lua",
        { config = { has_neighbor = true, x = 1 }, trial_ms = 0 }
      )
    )
    is_broken = { true, true, true }
    t.eq(count_elections(20000), 2)
    t.ok(c:remove_app "poster")
    c:run_for(2000)
    t.eq(find_error(), nil)
  end, LONG)

  t.it("stays during a failure of less than 10 s [slow]", function()
    start { has_neighbor = true }
    for _, for_ms in ipairs { 3000, 9900 } do
      is_broken = { true, true, true }
      t.eq(count_elections(for_ms), 0)
      is_broken = {}
      t.eq(count_elections(20000), 0)
    end
  end, LONG)

  t.it("goes to the node that was tried longest ago, every 5 minutes [slow]", function()
    local first = start { has_neighbor = true }.id
    is_broken = { true, true, true }
    t.eq(count_elections(310000), 2)
    local second = 6 - first - c:leader().id
    is_broken[second] = false
    t.eq({ count_elections(300000), c:leader().id }, { 1, first })
    t.eq({ count_elections(30000), c:leader().id, find_error() }, { 1, second })
  end, LONG)

  -- Returns when the work has failed on all nodes and has recovered.
  local function use_all_turns()
    is_broken = { true, true, true }
    t.eq(count_elections(20000), 2)
    is_broken = {}
    c:run_for(20000)
  end

  t.it("keeps its pace through a recovery and a restart, but not for ten minutes [slow]", function()
    local first = start { has_neighbor = true }.id
    use_all_turns()
    c:crash(first)
    c:restart(first)
    c:run_for(3000)
    is_broken = { true, true, true }
    c:run_for(2000)
    t.ok(c:transfer(first))
    t.eq(count_elections(30000), 0)
    is_broken = {}
    c:run_for(625000)
    use_all_turns()
  end, LONG)

  t.it("tries all nodes for a drain, although they have had their turns [slow]", function()
    start { has_neighbor = true }
    use_all_turns()
    local id, term = c:leader().id, c:leader():term()
    for other = 1, 3 do
      is_broken[other] = other ~= id
    end
    t.err("rejected", c:drain(id, 25000))
    t.eq({ c:leader().id, c:leader():term() }, { id, term + 3 })
  end, LONG)

  t.it("has the same pace as an app that fails on every leader [slow]", function()
    start()
    t.ok(c:deploy("faulty", "scripts/fails_on_leader.lua", { trial_ms = 0 }))
    t.ok(c:propose("kv", "set", { key = "fails", value = true }))
    t.eq(count_elections(10000), 0)
    t.eq(count_elections(290000), 2)
    t.eq(count_elections(100000), 1)
    t.ok(c:remove_app "poster")
    t.eq(count_elections(80000), 3)
  end, LONG)

  t.it("stays while an app awaits its restart after a failure of less than 10 s [slow]", function()
    start()
    t.ok(c:deploy("faulty", "scripts/fails_on_leader.lua", { trial_ms = 0 }))
    for _, pause_ms in ipairs { 40000, 5000 } do -- The second failure meets the longest backoff.
      c:run_for(pause_ms)
      t.ok(c:propose("kv", "set", { key = "fails", value = true }))
      t.eq(count_elections(9900), 0)
      t.ok(c:propose("kv", "delete", { key = "fails" }))
      t.eq(count_elections(20000), 0)
    end
  end, LONG)

  t.it("moves rarely if that work needs another node [slow]", function()
    local first = start().id
    c:allow_errors "exited"
    c:program("picky", function(node)
      return node.id == first and { run_ms = math.huge } or { run_ms = 100, code = 1 }
    end)
    t.ok(
      c:deploy(
        "leader",
        "bundled:leader",
        { config = { programs = { { name = "picky", argv = { "picky" } } } }, trial_ms = 0 }
      )
    )
    for id = 1, 3 do
      is_broken[id] = id ~= first % 3 + 1
    end
    t.le(count_elections(120000), 3)
    t.le(count_elections(300000), 2)
  end, { seeds = 4, timeout_ms = LONG.timeout_ms })
end)

t.it(
  "restarts without a growing delay after occasional failures, and leaves a node once [slow]",
  function()
    local term = start():term()
    c:monitor { working = count_posts, max_outage_ms = 2500 }
    for _ = 1, 12 do
      c:inject { fault = "http_error", kind = "http" }
      c:run_for(35000)
      t.eq(find_error(), nil)
    end
    t.le(c:leader():term(), term + 3)
  end,
  LONG
)

local function expect_error(is_expected, seconds)
  for _ = 1, seconds do
    t.eq(find_error() ~= nil, is_expected)
    c:run_for(1000)
  end
end

t.it("is an error and moves if every call of a slow timer fails [slow]", function()
  local leader = start { timer_ms = 40000 }
  is_broken[leader.id] = true
  c:run_for(83000)
  expect_error(true, 35)
  c:run_for(20000)
  t.eq({ posts, find_error() }, { 1 })
end, LONG)

for _, has_program in ipairs { false, true } do
  t.it(
    ("is no error if it works between regular failures (program: %s) [slow]"):format(has_program),
    function()
      local term = start { has_program = has_program }:term()
      for _ = 1, 4 do
        if not has_program then
          c:inject { fault = "http_error", kind = "http" }
        end
        expect_error(false, 25)
      end
      t.le(c:leader():term(), term + 3)
    end,
    LONG
  )
end

t.it("steps down at the first failure, but pauses after all nodes have failed [slow]", function()
  local term = start { on_error = "step_down", has_neighbor = true }:term()
  is_broken = { true, true, true }
  c:run_for(2500)
  t.eq(c:leader():term() - term, 2, "elections")
  c:run_for(10000)
  expect_error(true, 60)
  t.eq(c:leader():term() - term, 2, "elections")
end, LONG)

t.it("is an error whenever a node leads on which it has stopped [slow]", function()
  local leader = start { on_error = "stop" }
  is_broken[leader.id] = true
  for _ = 1, 2 do
    c:run_for(12000)
    t.match(find_error(), "poster/post has stopped: .*rejected")
    t.ok(c:transfer(leader.id % 3 + 1))
    c:run_for(12000)
    t.eq(find_error(), nil)
    t.ok(c:transfer(leader.id))
  end
end)

t.it("remains an error after a crash of the leader [slow]", function()
  start()
  is_broken = { true, true, true }
  c:run_for(20000)
  c:crash(c:leader().id)
  c:wait_leader()
  c:run_for(300)
  expect_error(true, 15)
end)

t.it("remains an error on the former leader for a moment [slow]", function()
  start()
  is_broken = { true, true, true }
  c:run_for(15000)
  local former = c:leader()
  t.ok(c:transfer())
  for _, is_reported in ipairs { true, false } do
    c:run_for(is_reported and 500 or 2500)
    local codes = {}
    for _, problem in ipairs(former:status().problems) do
      codes[problem.code] = true
    end
    t.eq(codes.leader_work_failed or false, is_reported)
  end
end)

t.it("returns to a node whose drain is not complete", function()
  local leader = start()
  for id = 1, 3 do
    is_broken[id] = id ~= leader.id
  end
  t.err("rejected", c:drain(leader.id, 60000))
  c:run_for(25000)
  t.eq({ c:leader().id, find_error() }, { leader.id })
end)

t.it("does not return to a drained node when the drain is repeated", function()
  local leader = start()
  t.ok(c:drain(leader.id))
  for id = 1, 3 do
    is_broken[id] = id ~= leader.id
  end
  c:drain(leader.id, 0)
  c:run_for(25000)
  t.ne(c:leader().id, leader.id)
end)
