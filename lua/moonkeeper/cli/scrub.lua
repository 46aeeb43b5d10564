-- moonkeeper scrub: verifies the files of a single node, and waits for their repair.
local cli = require "moonkeeper.cli"

local POLL_MS = 50

local function fetch_status()
  return cli.decode(cli.call "status")
end

local function find_problem(status, code)
  for _, problem in ipairs(status.problems) do
    if problem.code == code then
      return problem
    end
  end
end

local function fail_with_problem(code, problem)
  cli.fail(code, ("%s. %s"):format(problem.cause, problem.remedy))
end

-- Returns the status once the node has completed `scrubs` scrubs and repaired any damage. Exits if
-- the node reports that the repair has failed or the disk has stalled, so the wait needs no
-- timeout. `previous` is an earlier status, against which a restart is detected.
local function await_result(scrubs, previous)
  while true do
    local status = fetch_status()
    if status.uptime_ms < previous.uptime_ms then
      cli.fail("canceled", status.id .. " restarted during the scrub", "Run the command again")
    end
    local damage = find_problem(status, "storage_damaged")
    -- Damage is only a warning until its repair is overdue or it keeps recurring. Even then, a
    -- snapshot that is being saved may complete the repair.
    local has_repair_failed = damage and damage.severity ~= "warning" and not status.snapshot.saving
    if has_repair_failed then
      fail_with_problem("corrupt", damage)
    end
    local stall = find_problem(status, "disk_stalled")
    if stall then
      fail_with_problem("io", stall)
    end
    if status.disk.scrubs >= scrubs and not status.disk.damaged then
      return status
    end
    previous = status
    cli.sleep(POLL_MS)
  end
end

local function run()
  if cli.endpoints and cli.endpoints:find "," then
    cli.usage_error "scrub requires a single node: use --endpoints HOST:PORT"
  end
  local before = fetch_status()
  -- A node whose scripts do not answer must still verify its log, so `err` is reported only after
  -- that.
  local app_files, err = cli.request("app_scrub", cli.timeout_ms())
  -- the value of status.disk.scrubs once this scrub has finished
  local target_scrubs = cli.call "scrub"
  local after = await_result(target_scrubs, before)
  if err then
    cli.fail(
      err.code,
      "the log is intact, but the scrub of the apps' files failed: " .. err.message
    )
  end
  -- A scrub cannot repair everything. What a damaged watermark has lost must come from a leader.
  local damage = find_problem(after, "storage_damaged")
  if damage then
    fail_with_problem("corrupt", damage)
  end
  local repairs = {}
  local repair = find_problem(after, "storage_repaired")
  if repair and after.disk.repairs > before.disk.repairs then
    table.insert(repairs, repair.cause)
  end
  for _, path in ipairs(cli.decode(app_files.repaired)) do
    repairs[#repairs + 1] = "repaired a damaged file: files/" .. path
  end
  local result = repairs[1] and table.concat(repairs, "; ") or "no damage found"
  cli.confirm_quietly({ node = after.id, changed = #repairs > 0 }, "%s: %s", after.id, result)
end

return {
  synopsis = "scrub",
  run = run,
  about = [[
Verify the files in the contacted node's data directory, and wait until the node has
replaced any damaged file from memory. Nodes also do this in the background. Exits
with status 1 if damage remains, in which case the node should be kept running.]],
}
