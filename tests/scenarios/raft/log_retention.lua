-- A member that has missed less than snapshot.hold_bytes catches up from the log.
local t = require "moonkeeper.test"
local apps = require "lib.apps"
local archive = require "lib.archive"

local SIM = { modes = { "sim" }, seeds = 1, timeout_ms = 1000000 }
-- Eight hours and the default of 64 MiB, scaled down by the same factor.
local SCALE = 240
local OUTAGE_SECONDS, HOLD_BYTES = 8 * 3600 // SCALE, (64 << 20) // SCALE
local SNAPSHOT = { entries = 100, keep_entries = 0, hold_bytes = HOLD_BYTES }

local function first_index(c, id)
  return t.ok(c:node(id):status()).snapshot.first_index
end

local function write_bytes(c, size)
  for _ = 1, 200 do
    t.ok(c:propose("kv", "create", { prefix = "k", value = ("x"):rep(size // 200) }))
  end
  c:run_for(3000)
end

t.describe("the retained log", function()
  apps.it(
    "covers a night with 12 workers and a restart of the peers [slow]",
    archive.SCRIPT,
    function(app)
      local c <close>, a = archive.start(app, { n = 3, snapshot = SNAPSHOT })
      local workers, values = {}, {}
      c:program "serve"
      for i = 1, 12 do
        workers[i] = { name = "w" .. i, argv = { "serve" } }
      end
      t.ok(c:deploy("workers", "bundled:worker", { config = { workers = workers }, trial_ms = 0 }))
      write_bytes(c, 2 * HOLD_BYTES)
      c:stop(3)
      for second = 1, OUTAGE_SECONDS do
        values[second] = second
        a:write(second)
        c:run_for(1000)
      end
      for id = 1, 2 do
        c:crash(id, { host = true })
      end
      c:start()
      c:run_for(10000)
      t.eq(a:list(3), table.concat(values, " "))
    end,
    SIM
  )

  t.it("is bounded on every node", function()
    local c <close> = t.cluster { n = 3, snapshot = SNAPSHOT }
    c:start()
    write_bytes(c, 8 * HOLD_BYTES)
    for id = 1, 3 do
      t.gt(first_index(c, id), 50)
    end
  end, SIM)

  t.it("is not replayed by a new member [slow]", function()
    local c <close> = t.cluster { n = 3, spares = 1, snapshot = SNAPSHOT }
    c:start()
    write_bytes(c, 1000)
    t.ok(c:add(4))
    c:run_for(2000)
    t.eq(first_index(c, 1), 2)
    t.gt(first_index(c, 4), 100)
  end, SIM)
end)
