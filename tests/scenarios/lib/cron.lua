-- Helpers for cron tests: cluster setup, run records and checks on the processes that were started.
local t = require "moonkeeper.test"

local cron = { MINUTE = 60 * 1000, HOUR = 3600 * 1000, DAY = 24 * 3600 * 1000 }

-- Creates a cluster with long Raft timeouts and leases, which speed up simulation. The default argv
-- of a job is { "job", "{slot}", "{attempt}" }.
function cron.cluster(mode, jobs, o)
  for _, job in ipairs(jobs) do
    job.argv = job.argv or { "job", "{slot}", "{attempt}" }
    job.lease_ms = job.lease_ms or 2 * cron.MINUTE
  end
  local options = { n = 3, mode = mode, scripts = { "bundled:cron" }, config = { jobs = jobs },
    heartbeat_ms = 10000, election_ms = { 30000, 60000 } }
  for name, value in pairs(o or {}) do options[name] = value end
  return t.cluster(options)
end

-- Converts a UTC time such as "2024-03-31 00:30" to Unix time in ms.
function cron.time(text)
  local year, month, day, hour, min = text:match "(%d+)-(%d+)-(%d+) (%d+):(%d+)"
  local days = 0
  for y = 1970, year - 1 do days = days + ((y % 4 == 0 and (y % 100 ~= 0 or y % 400 == 0)) and 366 or 365) end
  local leap = (year % 4 == 0 and (year % 100 ~= 0 or year % 400 == 0)) and 29 or 28
  local months = { 31, leap, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31 }
  for m = 1, month - 1 do days = days + months[m] end
  return (days + day - 1) * cron.DAY + hour * cron.HOUR + min * cron.MINUTE
end

-- Sets the wall clock of every node. May be called before the cluster starts.
function cron.set_clocks(c, text) c:set_wall(nil, cron.time(text)) end

local function read(c, source, ...)
  local leader = c:wait_leader(10 * cron.MINUTE)
  return t.ok(leader:eval(source, ...))
end

-- Returns the run records of a job, oldest first.
function cron.runs(c, job)
  local runs = {}
  for _, item in ipairs(read(c, "return mk.kv.list(...)", "cron/runs/" .. job .. "/")) do
    runs[#runs + 1] = item.value
  end
  return runs
end

function cron.state(c, job) return read(c, "return (mk.kv.get(...))", "cron/jobs/" .. job) end

-- Returns the time and state of each run, such as { "22:20 ok", ... }.
function cron.states(c, job)
  local states = {}
  for i, run in ipairs(cron.runs(c, job)) do states[i] = run.slot:match "T(%d+:%d+)" .. " " .. run.state end
  return states
end

-- Waits until the job has at least `count` records and none is queued or running.
function cron.settle(c, job, count, ms)
  c:run_until(function()
    local runs = cron.runs(c, job)
    for _, run in ipairs(runs) do
      if run.state == "running" or run.state == "queued" then return false end
    end
    return #runs >= count
  end, ms or cron.HOUR, ("%d finished runs of %s"):format(count, job))
end

-- Checks that no slot exceeded its retry limit and no attempt started twice. Returns the number of
-- starts per slot.
function cron.check_starts(c, retries)
  local starts = {}
  for _, run in ipairs(c:check_at_most_once { program = "job" }) do
    local slot, attempt = run.arguments:match "(%S+) (%S+)"
    starts[slot] = (starts[slot] or 0) + 1
    if starts[slot] > retries + 1 then t.fail(slot .. " was started " .. starts[slot] .. " times") end
    t.ok(tonumber(attempt) <= retries + 1, "attempts")
  end
  return starts
end

return cron
