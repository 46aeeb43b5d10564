-- Run in this directory: moonkeeper test dump_test.lua
local t = require "moonkeeper.test"

t.requires "sim"

local DELAY_MS = 5000
local CONFIG = {
  database = "shop",
  directory = "/shared",
  url = "https://store.example",
  retry_ms = 1000,
  verify_after_ms = DELAY_MS,
}

-- Returns a cluster with the job "monday", and a model in which each dump has different contents.
local function start()
  local c = t.cluster { scripts = { "dump.lua" }, config = CONFIG, heartbeat_ms = 300 }
  local model = { dumps = 0, failing_uploads = 0 }
  c:program("pg_dump", function()
    model.dumps = model.dumps + 1
    model.file = ("%064x"):format(model.dumps)
    return { run_ms = 500 }
  end)
  c:program("sha256sum", function()
    return { stdout = model.file }
  end)
  c:program("curl", function()
    model.failing_uploads = model.failing_uploads - 1
    if model.failing_uploads >= 0 then
      return { code = 22, stderr = "status 503" }
    end
    model.stored = t.ok(model.file, "the dump exists")
    return { run_ms = 500 }
  end)
  c:program("bash", function()
    return { stdout = model.stored }
  end)
  c:program("rm", function()
    model.file = nil
  end)
  c:start()
  t.ok(c:propose("kv", "set", { key = "dump/active/monday", value = "new" }))
  return c, model
end

local function wait_for_key(c, key)
  return c:run_until(function()
    c:run_for(200)
    return (c:query("kv", "get", { key = key }) or {}).value
  end, 600000, key)
end

local function count_runs(c)
  return { #c:programs "pg_dump", #c:programs "curl", #c:programs "bash" }
end

t.it("resumes at the interrupted step, and keeps the delay", function()
  local c <close> = start()
  local first = c:wait_action { call = "curl", point = "effect" }.node
  c:crash(first)
  local second = c:wait_action { call = "curl" }.node
  c:restart(first)
  c:run_for(DELAY_MS - 2000)
  c:crash(second)
  wait_for_key(c, "dump/last")
  t.eq(count_runs(c), { 1, 2, 1 })
  local waited_ms = c:programs "bash"[1].started_ms - c:programs "curl"[2].ended_ms
  t.ok(waited_ms > DELAY_MS - 1000 and waited_ms < DELAY_MS + 2500, waited_ms .. " ms")
end, { seeds = 3 })

t.it("retries only the step that failed", function()
  local c <close>, model = start()
  model.failing_uploads = 3
  t.eq(wait_for_key(c, "dump/last").id, "monday")
  t.eq(count_runs(c), { 1, 4, 1 })
end)

t.it("continues on another host if a program is broken", function()
  local c <close> = start()
  c:inject { fault = "host_error", call = "pg_dump", point = "before", for_ms = 600000 }
  t.eq(wait_for_key(c, "dump/last").id, "monday")
end)

t.it("reports a job that has used up its attempts", function()
  local c <close>, model = start()
  c:wait_action { call = "curl" }
  model.stored = "bad"
  t.eq(wait_for_key(c, "dump/failed/monday").attempt, 5)
  c:run_for(1000)
  t.match(
    t.ok(c:leader():status()).problems[1].cause,
    "step verify failed: the stored copy differs"
  )
end, { timeout_ms = 100000 })

t.it("stops a job whose key is deleted", function()
  local c <close> = start()
  c:wait_action { call = "pg_dump", point = "effect" }
  t.ok(c:propose("kv", "delete", { key = "dump/active/monday" }))
  c:run_for(10000)
  t.eq({ count_runs(c), c:programs "pg_dump"[1].signal }, { { 1, 0, 0 }, "TERM" })
end)

t.it("stores a verified dump after any faults", function()
  CONFIG.retry_ms = nil -- The default attempts outlast a fault that breaks every host.
  local c <close>, model = start()
  c:explore { for_ms = 12000 }
  t.eq(wait_for_key(c, "dump/last").results.dump.sha256, model.stored)
  c:check_no_overlap { program = { "pg_dump", "curl", "bash" } }
end, { timeout_ms = 700000 })
