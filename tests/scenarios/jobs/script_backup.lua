-- The bundled backup script. tests/real/state/backup.py verifies the contents of backup files.
local t = require "moonkeeper.test"
local cron = require "lib.cron"

local MINUTE, HOUR, DAY = cron.MINUTE, cron.HOUR, cron.DAY
local SIM = { "sim" }
local FILE = "/backups/test-20240101T120000Z-7.backup"

local function cluster(mode, config, program)
  config.directory = "/backups"
  config.schedule = config.schedule or "0 * * * *"
  local c = t.cluster {
    n = 3,
    mode = mode,
    scripts = { "bundled:backup" },
    config = config,
    heartbeat_ms = 10000,
    election_ms = { 30000, 60000 },
  }
  c:program("sh", program or { run_ms = 1000, stdout = FILE .. "\n" })
  cron.set_clocks(c, "2024-01-01 11:50")
  return c
end

local function last(c)
  return t.ok(c:wait_leader(10 * MINUTE):eval "return (mk.kv.get 'backup/last')")
end

-- Returns the cause of the script's health problem, if any. Ignores clock_skew problems, which the
-- simulated clocks can cause.
local function reported(c)
  for _, problem in ipairs(c:wait_leader():status().problems) do
    if problem.code ~= "clock_skew" then
      return problem.cause
    end
  end
end

t.describe("the backup script", function()
  t.it("takes a backup on the leader at once and at each scheduled time [slow]", function(mode)
    local c <close> = cluster(mode, { keep = 3 })
    c:start()
    c:run_for(3 * HOUR)
    local runs = c:programs "sh"
    t.eq(#runs, 4)
    for _, run in ipairs(runs) do
      t.match(run.arguments, '^%-c exec "%$MOONKEEPER_PROGRAM" backup .* %-%-keep 3 /backups$')
    end
    t.eq(last(c).file, FILE)
  end, { modes = SIM, timeout_ms = DAY })

  t.it("passes the backup file to the configured command", function(mode)
    local c <close> = cluster(mode, { argv = { "upload", "{name}", "${name}" } })
    c:program("upload", { run_ms = 10 })
    c:start()
    c:run_for(5 * MINUTE)
    local runs = c:programs "upload"
    t.eq(#runs, 1)
    t.eq(runs[1].arguments, "test-20240101T120000Z-7.backup ${name}")
  end, { modes = SIM, timeout_ms = DAY })

  t.it("catches up on a backup missed during an outage [long]", function(mode)
    local c <close> = cluster(mode, { schedule = "0 12 * * *" })
    c:start()
    c:run_for(5 * MINUTE)
    for id = 1, 3 do
      c:crash(id)
    end
    c:run_for(2 * HOUR)
    t.eq(#c:programs "sh", 1)
    for id = 1, 3 do
      c:restart(id)
    end
    c:run_for(10 * MINUTE)
    t.eq(#c:programs "sh", 2)
    c:run_for(20 * HOUR)
    t.eq(#c:programs "sh", 2)
    c:run_for(4 * HOUR)
    t.eq(#c:programs "sh", 3)
  end, { modes = SIM, timeout_ms = 2 * DAY })

  t.it("retries after a failure and raises a status alert [slow]", function(mode)
    local c <close> = cluster(mode, {}, { run_ms = 10, code = 1, stderr = "no space" })
    c:start()
    c:run_for(30 * MINUTE)
    local count = #c:programs "sh"
    t.ge(count, 3)
    t.le(count, 6)
    local alert = reported(c)
    t.match(
      alert,
      "no backup since 2024%-01%-01T.*: moonkeeper backup failed %(1%); for its output"
    )
    c:program("sh", { run_ms = 10, stdout = FILE })
    c:run_for(20 * MINUTE)
    t.eq(last(c).file, FILE)
    t.eq(reported(c), nil)
  end, { modes = SIM, timeout_ms = DAY })

  t.it(
    "deletes older backups once per scheduled time, however often it retries [slow]",
    function(mode)
      local created, is_readable = {}, true
      local c <close> = cluster(
        mode,
        { argv = { "upload" }, schedule = "45 * * * *" },
        function(_, argv)
          if argv[5] == "--verify" and not is_readable then
            return { code = 1 }
          end
          if argv[5] ~= "--verify" then
            table.insert(created, argv[5])
          end
          is_readable = true
          return { stdout = FILE }
        end
      )
      c:program("upload", { run_ms = 10, code = 1 })
      c:start()
      c:run_for(20 * MINUTE)
      t.ge(last(c).failed, 3)
      t.eq(created, { "--keep" })
      is_readable = false -- The next leader has its own directory.
      t.ok(c:transfer())
      c:run_for(20 * MINUTE)
      t.eq(created, { "--keep", "/backups" })
      c:run_for(HOUR)
      t.eq(created, { "--keep", "/backups", "--keep" })
    end,
    { modes = SIM, timeout_ms = DAY }
  )

  t.it("resumes its schedule after the clocks were ahead [slow]", function(mode)
    local c <close> = cluster(mode, {})
    c:start()
    c:wait_leader(10 * MINUTE)
    cron.set_clocks(c, "2034-01-01 12:00")
    c:run_for(2 * MINUTE)
    cron.set_clocks(c, "2024-01-01 12:00")
    local before = #c:programs "sh"
    c:run_for(150 * MINUTE)
    t.eq(#c:programs "sh", before + 2)
  end, { modes = SIM, timeout_ms = DAY })
end)
