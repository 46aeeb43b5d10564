-- Working hosts are never traded for broken ones, and `status` tells whether the work is up.
local Work = require "lib.exclusive_work"
local t = require "moonkeeper.test"

t.requires "sim"

local function it(kinds, name, fn)
  for kind in kinds:gmatch "%l+" do
    t.it(kind .. ": " .. name, function()
      local work <close>, c, holder = Work.start(kind)
      fn(work, c, holder)
    end, { seeds = 1, timeout_ms = 1000000 })
  end
end

local function others(id)
  return id % 3 + 1, (id + 1) % 3 + 1
end

local function expect_errors(work, for_ms)
  for _ = 1, for_ms // 500 do
    t.match(work:problems "error", ".")
    work.c:run_for(500)
  end
end

it(
  "singleton service",
  "a node that has failed preempts only after a reset [slow]",
  function(work, c)
    work:set_broken(1)
    work:wait_working(2500)
    local starts = work:count_starts()
    c:run_for(5000)
    t.match(work:problems "warning", "has failed on this node")
    c:crash(1)
    c:restart(1)
    c:run_for(60000)
    t.eq(work:count_starts(), starts)
    t.eq(work:problems "error", "")
    t.ok(not work:problems("warning"):find "has failed")
    work:set_broken()
    work:reset()
    work:wait_working(1000, 1)
  end
)

it("singleton", "neither age nor a deployment permits preemption [slow]", function(work, c)
  work:set_broken(1)
  local holder = work:wait_working(1000)
  work:set_broken()
  c:run_for(610000)
  work:deploy { release = 2 }
  c:run_for(5000)
  t.eq(work:find_working(), holder)
end)

it("vip", "a check that has detected the fault is evidence of the repair [slow]", function(work, c)
  work.hosts.net.failing[1] = "."
  c:run_for(15000)
  t.match(work:problems "error", "cleanup command")
  c:run_for(15000)
  t.eq(work:problems "error", "", "the address has expired, so its failed removal is harmless")
  work.hosts.net.failing[1] = nil
  work:wait_working(3000, 1)
end)

it("singleton", "attempts that last a few seconds do not hide an outage [slow]", function(work, c)
  work.fails_after_ms = 4000
  work:set_broken(1, 2, 3)
  c:run_for(30000)
  expect_errors(work, 30000)
end)

for _, case in ipairs { { hang_ms = 2500, known_ms = 11500 }, { hang_ms = 30000, known_ms = 61500 } } do
  it(
    "singleton",
    ("hangs of %d ms are a continuous error [slow]"):format(case.hang_ms),
    function(work, c)
      t.ok(c:propose("kv", "set", { key = "hang_ms", value = case.hang_ms }))
      work:set_broken(1)
      work:set_broken()
      c:run_for(case.known_ms)
      expect_errors(work, 70000)
      t.ok(c:propose("kv", "delete", { key = "hang_ms" }))
      c:run_for(2 * case.hang_ms + 15000)
      t.eq(work:problems "error", "")
    end
  )
end

it("singleton service worker", "a failed move returns the work [slow]", function(work, c, holder)
  for _, target in ipairs { others(holder) } do
    local starts = work:count_starts()
    work:set_broken(target)
    work:move(target)
    c:run_for(work.kind.part and 12000 or 1000)
    t.eq({ work:find_working(), work:count_starts() }, { holder, starts + 2 })
    c:run_for(12000)
  end
end)

it(
  "singleton service worker leader",
  "a failed drain returns the work, and succeeds after a repair [slow]",
  function(work, c, holder)
    local starts = work:count_starts()
    local tries = work.kind.name and 3 or 4 -- Leader-only work is restarted in place once.
    work:set_broken(others(holder))
    local _, err = c:drain(holder, 30000)
    t.match(tostring(err), "remains on this node, because .* has failed on n%d: ")
    c:run_for(1000)
    t.eq({ work:find_working(), work:count_starts() }, { holder, starts + tries })
    _, err = c:drain(holder, 30000)
    t.match(tostring(err), "remains on this node")
    c:run_for(20000)
    t.eq({ work:find_working(), work:count_starts() }, { holder, starts + tries + 3 })
    work:set_broken((others(holder)))
    t.ok(c:drain(holder, 30000))
    work:set_broken(others(holder))
    c:run_for(30000)
    t.eq(work:find_working(), nil, "a drained node takes nothing back")
    t.match(
      work:problems("error", "remedy"),
      work.kind.name and "moonkeeper undrain n" .. holder or "undrain"
    )
  end
)

it(
  "singleton service worker leader",
  "an incomplete drain takes work back late and after a restart [slow]",
  function(work, c, holder)
    t.err("timeout", c:drain(holder, 100))
    c:run_for(15000)
    c:crash(holder)
    c:restart(holder)
    c:run_for(5000)
    t.ne(work:wait_working(1000), holder)
    work:set_broken(others(holder))
    work:wait_working(20000, holder)
    local starts = work:count_starts()
    c:run_for(15000)
    t.eq({ work:count_starts(), work:problems "error" }, { starts, "" })
  end
)

it("service", "a slow planned stop or start is a warning [slow]", function(work, c)
  work.hosts.stop_ms["nginx.service"], work.hosts.start_ms = 20000, 20000
  work:move(2)
  for _, phase in ipairs { "stopping", "starting" } do
    for _ = 1, 36 do
      c:run_for(500)
      t.eq(work:problems "error", "")
    end
    t.match(work:problems "warning", "is still " .. phase)
  end
  c:run_for(6000)
  t.eq(work:problems "warning", "")
end)

it("service vip", "a redirect passes the check", function(work, c)
  local starts = work:count_starts()
  work.status = 302
  c:run_for(5000)
  t.eq({ work:find_working(), work:count_starts() }, { 1, starts })
end)

it(
  "service vip worker",
  "a change of placement restarts the work only to move it",
  function(work, _, holder)
    local starts, other = work:count_starts(), others(holder)
    work:deploy { nodes = { "n" .. holder, "n" .. other } }
    t.eq({ work:find_working(), work:count_starts() }, { holder, starts })
    work:deploy { nodes = { "n" .. other } }
    work:wait_working(5000, other)
  end
)

it("vip", "a holder that moves down in prefer yields only to a ready node [slow]", function(work, c)
  local starts = work:count_starts()
  work:set_broken(2)
  work:deploy { prefer = { "n2", "n1" } }
  c:run_for(3000)
  t.eq({ work:find_working(), work:count_starts() }, { 1, starts })
  work:set_broken()
  work:wait_working(3000, 2)
end)

it("worker", "a restart does not wait for other work to stop [slow]", function(work, c, holder)
  c:program("queue", { stop_ms = 20000 })
  for release = 1, 2 do
    local env = { RELEASE = tostring(release) }
    work:deploy(
      { env = env },
      { name = "queue", argv = { "queue" }, env = env, nodes = { "n" .. holder }, stop_ms = 60000 }
    )
  end
  local runs = c:programs "web"
  t.le(runs[#runs].started_ms - runs[#runs - 1].ended_ms, 500)
end)

it("worker", "a reset ends its backoff, but does not restart it [slow]", function(work, c)
  work:set_broken(1, 2, 3)
  c:run_for(20000)
  c:run_until(function()
    return not work:find_node()
  end, 5000, "the backoff")
  work:set_broken()
  t.eq(work:find_working(), nil)
  work:reset()
  work:wait_working(1000)
  local starts = work:count_starts()
  work:reset()
  c:run_for(2000)
  t.eq(work:count_starts(), starts)
end)
