-- Helpers for cron tests: cluster setup, run records and checks on the processes that were started.
local t = require "moonkeeper.test"
package.path = package.path .. ";scripts/?.lua"
local view = require "cron.view"

local cron = { MINUTE = 60 * 1000, HOUR = 3600 * 1000, DAY = 24 * 3600 * 1000 }

-- Creates a cluster with long Raft timeouts and leases, which speed up simulation. The default argv
-- of a job is { "job", "{slot}", "{attempt}" }.
function cron.cluster(mode, jobs, o)
  for _, job in ipairs(jobs) do
    job.argv = job.argv or { "job", "{slot}", "{attempt}" }
    job.lease_ms = job.lease_ms or 2 * cron.MINUTE
  end
  local options = {
    n = 3,
    mode = mode,
    scripts = { "bundled:cron" },
    config = { jobs = jobs },
    heartbeat_ms = 10000,
    election_ms = { 30000, 60000 },
  }
  for name, value in pairs(o or {}) do
    options[name] = value
  end
  return t.cluster(options)
end

-- Converts a UTC time such as "2024-03-31 00:30" to Unix time in ms.
function cron.time(text)
  local year, month, day, hour, min = text:match "(%d+)-(%d+)-(%d+) (%d+):(%d+)"
  local days = 0
  for y = 1970, year - 1 do
    days = days + ((y % 4 == 0 and (y % 100 ~= 0 or y % 400 == 0)) and 366 or 365)
  end
  local leap = (year % 4 == 0 and (year % 100 ~= 0 or year % 400 == 0)) and 29 or 28
  local months = { 31, leap, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31 }
  for m = 1, month - 1 do
    days = days + months[m]
  end
  return (days + day - 1) * cron.DAY + hour * cron.HOUR + min * cron.MINUTE
end

-- Sets the wall clock of every node. May be called before the cluster starts.
function cron.set_clocks(c, text)
  c:set_wall(nil, cron.time(text))
end

-- Sends a query about the queue "cron". Returns nil if the queue or the job does not exist yet.
local function query(c, name, args)
  args.queue = "cron"
  local source = [[
    local result, err = mk.raft.query("mk.jobs", ...)
    return assert(result or err.code == "not_found", err)]]
  local result = t.ok(c:wait_leader(10 * cron.MINUTE):eval(source, name, args))
  return result ~= true and result or nil
end

-- Sends the command of an operator named ann.
function cron.command(c, name, args)
  args.queue, args.user = "cron", "ann"
  return c:propose("mk.jobs", name, args)
end

-- Requests a run, like `moonkeeper cron run`.
function cron.request(c, job)
  local reply = c:run_until(function()
    return query(c, "kind", { kind = job })
  end, 10000, "the job exists")
  local slot = os.date("!%Y-%m-%dT%H:%M:%SZ", reply.wall_ms // 1000)
  t.ok(cron.command(c, "submit", { kind = job, slot = slot }))
end

-- Returns the run records of a job as `moonkeeper cron history` prints them, each with its mk.Run
-- as `raw`.
function cron.runs(c, job)
  local runs, page = {}, {}
  repeat
    page = query(c, "runs", { kind = job, after = page.next }) or { runs = {} }
    for _, run in ipairs(page.runs) do
      runs[#runs + 1] = view.run(run)
      runs[#runs].raw = run
    end
  until not page.next
  return runs
end

-- Returns the record of a job as `moonkeeper cron list` prints it.
function cron.state(c, job)
  local reply = query(c, "kind", { kind = job })
  return reply and view.job(job, reply.kind)
end

-- Returns the time and state of each run, such as { "22:20 ok", ... }.
function cron.states(c, job)
  local states = {}
  for i, run in ipairs(cron.runs(c, job)) do
    states[i] = run.slot:match "T(%d+:%d+)" .. " " .. run.state
  end
  return states
end

-- Waits until the job has at least `count` records and none is queued or running.
function cron.settle(c, job, count, ms)
  c:run_until(function()
    c:run_for(100) -- Frequent queries would dominate the run time.
    local runs = cron.runs(c, job)
    for _, run in ipairs(runs) do
      if run.state == "running" or run.state == "queued" then
        return false
      end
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
    if starts[slot] > retries + 1 then
      t.fail(slot .. " was started " .. starts[slot] .. " times")
    end
    t.ok(tonumber(attempt) <= retries + 1, "attempts")
  end
  return starts
end

return cron
