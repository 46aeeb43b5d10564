-- The job library: shared settings, placement rules, control records and drain reports.
local t = require "moonkeeper.test"

t.requires "sim"

local function start(n)
  local c = t.cluster { n = n }
  c:start()
  c:wait_leader()
  return c
end

local function set(c, name, value)
  t.ok(c:propose("kv", "set", { key = "mk.control/" .. name, value = value }))
  c:run_for(400)
end

t.it("the backoff doubles up to its maximum without overflowing", function()
  local c <close> = start(1)
  local function backoff(...)
    return c:node(1):eval("mk.unstable.job.backoff_ms(...)", ...)
  end
  t.eq(
    { backoff(500, 60000, 0), backoff(500, 60000, 1), backoff(500, 60000, 3) },
    { 500, 500, 2000 }
  )
  t.eq(
    { backoff(500, 60000, 8), backoff(500, 60000, 64), backoff(500, 100, 1) },
    { 60000, 60000, 100 }
  )
  t.eq(backoff(0, 60000, 1000), 0)
end)

t.it("the process ID changes only when the node restarts", function()
  local c <close> = start(1)
  local id = t.ok(c:node(1):eval "mk.unstable.job.process_id()")
  t.ok(c:reload(1, { force = true }))
  t.eq(c:node(1):eval "mk.unstable.job.process_id()", id)
  c:stop(1)
  c:start(1)
  t.ne(t.ok(c:node(1):eval "mk.unstable.job.process_id()"), id)
end)

t.it("a node is eligible if it is listed, has all labels and is not draining", function()
  local c <close> = start(1)
  local node = c:node(1)
  local function is_eligible(placement)
    return node:eval("mk.cluster.is_eligible(...)", placement)
  end
  set(c, "node/n1/labels", { labels = { "gpu", "ssd" } })
  t.eq(is_eligible { labels = { "gpu" } }, true, "the first call waits for the view")
  t.eq(node:eval "mk.cluster.labels 'n1'", { "gpu", "ssd" })
  t.eq(is_eligible { nodes = { "b", "n1" }, labels = { "ssd", "gpu" } }, true)
  t.eq(is_eligible { nodes = { "b" } }, false)
  t.eq(node:eval "select(2, mk.cluster.is_eligible(nil, 'b')).code", "not_found")
  t.match(tostring(select(2, is_eligible { labels = { gpu = true } })), "labels must be a list")
  t.eq(is_eligible { labels = { "ssd", "tape" } }, false)
  set(c, "node/n1/drain", { state = "draining" })
  t.eq({ is_eligible {}, node:eval "mk.unstable.job.allows({}, 'n1')" }, { false, true })
  set(c, "node/n1/drain", { action = "undrained a" })
  t.eq(is_eligible {}, true)
  set(c, "node/n1/labels", "not a record")
  t.eq(is_eligible { labels = { "ssd" } }, false)
end)

t.it("a drain report answers the current drain record", function()
  local c <close> = start(1)
  local node = c:node(1)
  local function report()
    c:run_for(400)
    return node:status().apps[1].drain
  end
  t.ok(
    node:eval "reasons = {} mk.on_drain(function() return assert(reasons, 'no list') end) return true"
  )
  node:eval "for i = 1, 30 do reasons[i] = 'job ' .. i end"
  t.eq({ report().version, report().count }, { 0, 0 })
  set(c, "node/n1/drain", { state = "draining" })
  t.eq(report().version, c:query("kv", "get", { key = "mk.control/node/n1/drain" }).version)
  t.eq({ report().count, #report().reasons }, { 30, 20 })
  node:eval "reasons = nil"
  t.match(report().reasons[1], "its drain function failed: .*no list")
  node:eval "reasons = {}"
  t.eq(report().count, 0)
end)

t.it("jobs beyond the process limit start in order of arrival, unless they stop waiting", function()
  local c <close> = start(1)
  c:program("hog", {})
  c:program("job", { run_ms = 100 })
  local results = t.ok(c:node(1):eval [[
    local hogs, tasks, results = {}, {}, {}
    for i = 1, 256 do hogs[i] = assert(mk.exec.spawn({ "hog" }, { stdout = "drop", stderr = "drop" })) end
    local is_patient = true
    for i = 1, 6 do
      tasks[i] = mk.task.spawn(function()
        local process, err = mk.unstable.job.spawn({ argv = { "job", tostring(i) } },
          { should_wait = i == 4 and function() return is_patient end or nil })
        results[tostring(i)] = process and process:wait().code or err.code
      end)
      mk.task.sleep(7)
    end
    tasks[1]:cancel()
    tasks[3]:cancel()
    is_patient = false
    mk.task.sleep(1000)
    hogs[1]:stop()
    tasks[6]:join()
    return results]])
  t.eq(results, { ["2"] = 0, ["4"] = "busy", ["5"] = 0, ["6"] = 0 })
  local order = {}
  for i, run in ipairs(c:check_no_overlap { program = "job" }) do
    order[i] = run.arguments
  end
  t.eq(order, { "2", "5", "6" })
end)

t.it("a monitor summarizes the problems that exceed the limit, and displaces none", function()
  local c <close> = start(1)
  local node = c:node(1)
  local function problems(source)
    node:eval(source .. " monitor:wake()")
    c:run_for(2000)
    local found, count = {}, 0
    for _, problem in ipairs(node:status().problems) do
      found[problem.subject:match "[^/]*$"], count = problem, count + 1
    end
    return found, count
  end
  local found, count = problems [[
    all = { z = { cause = "z failed" } }
    for i = 100, 399 do all["w" .. i] = { severity = "warning", cause = "w" .. i } end
    monitor = mk.health.monitor(function() return all end)]]
  t.eq({ count, found.z.severity, found["(more)"].severity }, { 256, "error", "warning" })
  t.match(found["(more)"].cause, "46 more problems are not listed, such as: w354; w355; w356$")
  found = problems 'all.a = { cause = "a failed" }'
  t.ok(found.w353 and not found.a)
  t.eq(found["(more)"].severity, "error")
  t.match(found["(more)"].cause, "47 more problems are not listed, such as: a failed; w354")
  found, count = problems "all = { a = all.a }"
  t.eq({ count, found.a.severity }, { 1, "error" })
end)

t.it("wait_until checks its condition whenever the event is set, within one time limit", function()
  local c <close> = start(1)
  t.eq(
    c:node(1):eval [[
    local changed, count = mk.task.event(), 0
    mk.task.spawn(function()
      for _ = 1, 6 do
        mk.task.sleep(100)
        count = count + 1
        changed:set()
      end
    end)
    local function wait_for(n, ms) return changed:wait_until(function() return count == n end, ms) end
    return { wait_for(0, 0), wait_for(2), count, wait_for(6, 250), count }
  ]],
    { true, true, 2, false, 4 }
  )
end)

t.it("wait_until times out even if the event is set during every call of its condition", function()
  local c <close> = start(1)
  t.eq(
    c:node(1):eval [[
    local changed, calls = mk.task.event(), 0
    local is_met = changed:wait_until(function()
      calls = calls + 1
      mk.task.sleep(100)
      changed:set()
      return calls == 10
    end, 250)
    return { is_met, calls }
  ]],
    { false, 3 }
  )
end)
