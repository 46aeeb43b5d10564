-- Judges a cluster by what its user can see: the programs and files on each host, and `status`.
--
-- The checks are:
-- - Once the cluster is quiet, each host has the programs and the files that a first deployment
--   of the current versions would give it.
-- - Each write since the deployment of a commit hook has reached it on each member, or lies in a
--   gap.
-- - No program runs twice at once. Only the cleanup of leader-only work may overlap with a
--   successor, and only on another host.
-- - Healthy leader-only work never restarts because of an app that always fails.
-- - A host that returns alone starts no program, and reports the missing quorum once.
-- - Removed work does not start on another host, and a removed member exits and is demoted.
-- - A version with a hook that always fails is rejected. Without faults, so is any other broken
--   version, and a working version is accepted.
-- - `status` reports a wrong state within 37 s, and becomes clear when the state is right.
-- - Work that has been down for 40 s is an error for as long as it stays down. Without a fault
--   or a broken version, no node reports an error.
local core = require "moonkeeper.core"
local elections = require "lib.elections"
local t = require "moonkeeper.test"

local POLL_MS = 1000
local UNREPORTED_MAX_MS = 37000 -- A lease of 22 s expires, and the work is then down for 10 s.
local SETTLE_MAX_MS = 90000
local IS_WORK = { serve = true, ["serve-slowly"] = true, fail = true }
local IS_CLEANUP = { ["clean-singleton"] = true, ["clean-leader"] = true }
-- Simulated wall clocks differ, and the other problems are displayed for a fixed time.
local IS_IGNORED = { clock_skew = true, script_error = true, hook_unmatched = true }

-- Fields:
--   programs  the result of c:programs() at the last sample
--   units     the periods in which systemd units have run
--   files     by node and name, the content of the files that hooks have written
--   busy_ms   the time of the last write by a hook for the presence of members
--   elections the number of elections that the test can have caused
--   probe     the latest value of the key that commit hooks copy
--   written   the number of writes in the ledger when the last sample began
--   bans      { program, change, from_ms, until_ms } for each period in which removed work must not
--             move
local Oracle = {}
Oracle.__index = Oracle

--- Defines the mock programs on hosts from lib.systemd_hosts.
function Oracle.new(hosts, ledger)
  local c = hosts.c
  local self = setmetatable({
    c = c,
    units = hosts.net.periods,
    files = {},
    probe = 0,
    bans = {},
    programs = {},
    busy_ms = 0,
    elections = 0,
    ledger = ledger,
  }, Oracle)
  for id = 1, c.hosts do
    self.files[id] = {}
  end
  c:program("write", function(node, argv)
    self.files[node.id][argv[2]] = argv[3]
    if argv[2]:find "^members" then
      self.busy_ms = c:now_ms()
    end
  end)
  c:program("serve", {})
  c:program("serve-slowly", { stop_ms = 6000 })
  c:program("fail", { run_ms = 10, code = 1 })
  c:program("clean-singleton", { run_ms = 300 })
  c:program("clean-leader", { run_ms = 300 })
  return self
end

function Oracle:list_members()
  local members = {}
  for _, node in ipairs(self.c:nodes()) do
    members[#members + 1] = node.is_member and node or nil
  end
  return members
end

-- Like c:programs(), but does not fetch finished runs again, of which a service causes thousands.
function Oracle:list_programs()
  local programs = self.programs
  for i = 1, math.huge do
    if not programs[i] or not programs[i].ended_ms then
      programs[i] = t.ok(core.request("cluster_programs", self.c.number, i - 1))[1]
      if not programs[i] then
        return programs
      end
    end
  end
end

-- Returns { program, command, edition, node, from_ms, until_ms, is_cleanup } for each run of a
-- program, a cleanup command or a unit.
function Oracle:list_runs()
  local runs = {}
  for _, run in ipairs(self:list_programs()) do
    if IS_WORK[run.name] or IS_CLEANUP[run.name] then
      local program, edition = run.arguments:match "(%S+) (%S+)"
      runs[#runs + 1] = {
        program = program,
        command = run.name,
        edition = edition,
        node = run.node,
        from_ms = run.started_ms,
        until_ms = run.ended_ms or math.huge,
        is_cleanup = IS_CLEANUP[run.name],
      }
    end
  end
  for _, unit in ipairs(self.units) do
    runs[#runs + 1] = {
      program = unit.address:match "^%w+",
      command = "unit",
      node = unit.node,
      from_ms = unit.from_ms,
      until_ms = unit.until_ms,
    }
  end
  table.sort(runs, function(a, b)
    return a.from_ms < b.from_ms
  end)
  return runs
end

local function describe_run(run)
  return ("%s %s on n%d (%.0f to %.0f ms)"):format(
    run.command,
    run.program,
    run.node,
    run.from_ms,
    run.until_ms
  )
end

-- ---- safety -------------------------------------------------------------------------------------

--- Forbids the work of `old` that `new` lacks to move, from the given time until lift_bans().
---@param new changes.Version? Nil if the app is removed.
---@param change { app: string, start_ms: number }
function Oracle:ban_removed(old, new, change, from_ms)
  local kept = {}
  for _, work in ipairs(new and new.work or {}) do
    kept[work.program] = true
  end
  for _, work in ipairs(old and old.work or {}) do
    if not kept[work.program] then
      table.insert(self.bans, {
        program = work.program,
        change = new and change,
        from_ms = from_ms,
        until_ms = math.huge,
      })
    end
  end
end

--- Lets the work of a version start again.
function Oracle:lift_bans(version)
  for _, work in ipairs(version.work) do
    for _, ban in ipairs(self.bans) do
      if ban.program == work.program then
        ban.until_ms = math.min(ban.until_ms, self.c:now_ms())
      end
    end
  end
end

-- Returns true if the cluster could know at that time which work a change has removed. Unless the
-- whole app is removed, some node must have loaded the new version.
function Oracle:is_known(change, at_ms)
  if not change then
    return true
  end
  for _, event in ipairs(self.c:events { since_ms = change.start_ms }) do
    local is_load = event.name == "reload" or event.name == "config_change"
    if is_load and event.app == change.app and event.time_ms < at_ms then
      return true
    end
  end
  return false
end

function Oracle:check_succession(earlier, run)
  if run.from_ms < earlier.until_ms then
    t.fail(
      ("a program ran twice at once: %s and %s"):format(describe_run(earlier), describe_run(run))
    )
  end
  if run.is_cleanup or run.node == earlier.node then
    return
  end
  for _, ban in ipairs(self.bans) do
    local is_in_force = ban.from_ms <= run.from_ms and run.from_ms < ban.until_ms
    if ban.program == run.program and is_in_force and self:is_known(ban.change, run.from_ms) then
      t.fail("removed work started elsewhere: " .. describe_run(run))
    end
  end
end

function Oracle:check_runs(runs)
  local latest, cleanups = {}, {}
  for _, run in ipairs(runs) do
    local place = ("%s n%d"):format(run.program, run.node)
    if run.command == "clean-leader" then
      cleanups[place] = run -- It may overlap with the work on other hosts.
    else
      if cleanups[place] then
        self:check_succession(cleanups[place], run)
      end
      if latest[run.program] then
        self:check_succession(latest[run.program], run)
      end
      latest[run.program] = run
    end
  end
end

--- Checks that a removed member exits, and that the given hooks have demoted its host.
function Oracle:check_retired(node, hooks)
  self.c:run_until(function()
    self.c:run_for(POLL_MS)
    return not node:alive()
  end, SETTLE_MAX_MS, ("the removed member %s exits"):format(node))
  for _, hook in ipairs(hooks) do
    local content = self.files[node.id][hook.file] or ""
    if content:find "^promoted " or content:find "^leader " then
      t.fail(("a removed host was not demoted: %s on %s says %q"):format(hook.file, node, content))
    end
  end
end

-- ---- the wanted state ---------------------------------------------------------------------------

-- Returns { name, content } for each file that a first deployment of the hook would write on the
-- node.
function Oracle:list_wanted_files(hook, node, leader)
  local files = {}
  if hook.topic == "members" then
    for _, member in ipairs(self:list_members()) do
      if member ~= node then
        files[#files + 1] = { ("%s/%s"):format(hook.file, member), "online" }
      end
    end
  elseif hook.topic ~= "notices" and hook.cmd ~= "delete" then
    local state = t.ok(node:state())
    local contents = {
      leader = leader,
      promotion = node == leader and "promoted" or "demoted",
      role = state.role,
      term = state.term,
      quorum = "reachable",
      commit = self.probe,
    }
    files[1] = { hook.file, contents[hook.topic] }
  end
  return files
end

function Oracle:find_wrong_file(version, hook, leader)
  for _, node in ipairs(self:list_members()) do
    local hole = hook.topic == "commit" and self.ledger:find_hole(version, hook, node, self.written)
    if hole then
      return hole
    end
    for _, file in ipairs(self:list_wanted_files(hook, node, leader)) do
      local actual, wanted = self.files[node.id][file[1]], ("%s %s"):format(file[2], hook.edition)
      if actual ~= wanted then
        return ("%s on %s says %q instead of %q"):format(file[1], node, actual, wanted)
      end
    end
  end
end

function Oracle:is_wanted(run, version, work, leader)
  if not self.c:node(run.node).is_member then
    return false
  end
  if work.kind == "leader" and run.node ~= leader.id then
    return false
  end
  if version.script == "service" then
    return run.command == "unit"
  end
  return run.command == work.command and run.edition == work.edition
end

-- Returns a difference between the hosts and a first deployment of the versions, or nil.
function Oracle:find_difference(current, runs)
  local leader, running, now_ms = self.c:leader(), {}, self.c:now_ms()
  if not leader then
    return "there is no leader"
  end
  for _, run in ipairs(runs) do
    if run.until_ms > now_ms and run.command ~= "fail" then
      running[run.program] = run
    end
  end
  for _, version in ipairs(current) do
    for _, work in ipairs(version.work) do
      local run = running[work.program]
      if not run then
        return work.program .. " is not running"
      end
      if self:is_wanted(run, version, work, leader) then
        running[work.program] = nil
      end
    end
    for _, hook in ipairs(version.hooks) do
      if hook.is_broken then
        return hook.file .. " is not maintained"
      end
      local wrong = self:find_wrong_file(version, hook, leader)
      if wrong then
        return wrong
      end
    end
  end
  for _, run in ipairs(runs) do
    if running[run.program] == run then
      return describe_run(run) .. " should not be running"
    end
  end
end

-- Returns a problem that `status` shows, and whether it is an error. Errors take precedence.
function Oracle:find_problem()
  local warning
  for _, node in ipairs(self:list_members()) do
    for _, problem in ipairs(t.ok(node:status()).problems) do
      local text = ("%s on %s: %s"):format(problem.code, node, problem.cause)
      if problem.severity ~= "warning" then
        return text, true
      end
      if not IS_IGNORED[problem.code] and not elections.explain(problem, self.elections) then
        warning = text
      end
    end
  end
  return warning, false
end

-- Checks the runs so far, and returns the results of find_difference() and find_problem().
function Oracle:sample(current)
  self.probe, self.written = self.probe + 1, #self.ledger.writes
  self.c:propose("kv", "set", { key = "probe", value = self.probe })
  self.c:run_for(POLL_MS)
  local runs = self:list_runs()
  self:check_runs(runs)
  return self:find_difference(current, runs), self:find_problem()
end

--- Waits until the hosts match the versions and `status` is clear, twice in a row. No fault may be
--- active.
---@param current changes.Version[]
function Oracle:wait_quiet(current)
  local start_ms, truthful_ms, streak = self.c:now_ms(), self.c:now_ms(), 0
  while streak < 2 do
    local difference, problem = self:sample(current)
    streak = (difference or problem) and 0 or streak + 1
    if problem or not difference then
      truthful_ms = self.c:now_ms()
    end
    -- Slow hooks that work through the members one by one can exceed the limit without any fault.
    if self.c:now_ms() - math.max(truthful_ms, self.busy_ms) > UNREPORTED_MAX_MS then
      t.fail("status is clear, but " .. difference)
    end
    if streak == 0 and self.c:now_ms() - start_ms > SETTLE_MAX_MS then
      t.fail(
        ("%s, and status shows %s"):format(
          difference or "the state is as wanted",
          problem or "nothing"
        )
      )
    end
  end
end

--- Waits until `status` reports an error, because one of the versions has a defect.
function Oracle:wait_reported(current)
  local start_ms = self.c:now_ms()
  repeat
    local difference, _, is_error = self:sample(current)
    if self.c:now_ms() - start_ms > UNREPORTED_MAX_MS then
      t.fail(("status shows no error, but %s"):format(difference))
    end
  until is_error
end

return Oracle
