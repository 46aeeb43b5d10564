-- Owns the attempts on this node. Decides whether to accept the leader's offers, and lets the accepted
-- attempts finish when the node is drained or shut down.
local mk = require "moonkeeper"
local attempt = require "cron.attempt"
local controls = require "cron.controls"
local records = require "cron.records"
local results = require "cron.results"
local successors = require "cron.successors"

local REPORT_MS = 3000 -- time to deliver the results of the runs that a shutdown has stopped
local SAVE_MS = 2000 -- time to save the results that could not be delivered
local STARVED_MS = 2000 -- time for which a node without a process slot refuses offers

local executor = {}

local settings, configured
local attempts = {} -- set of the attempts that have not ended
local accepted, has_accepted = {}, mk.task.event() -- attempts that do not have their task yet
local ended = mk.task.event() -- set whenever an attempt ends
local is_shutting_down = false
local stop_max_ms -- the longest grace period of any attempt so far

-- ---- shutdown ------------------------------------------------------------------------------------

local function is_idle() return next(attempts) == nil end

-- Lets the running programs finish for finish_ms, and then stops the rest.
local function shut_down()
  is_shutting_down = true
  local ending = { state = "interrupted", reason = mk.info().id .. " was shut down", is_planned = true }
  for unfinished in pairs(attempts) do unfinished:expect_shutdown(ending) end
  ended:wait_until(is_idle, settings.finish_ms)
  for unfinished in pairs(attempts) do unfinished:stop(unfinished:describe_interruption()) end
  ended:wait_until(is_idle, (stop_max_ms or 0) + REPORT_MS)
  results.save()
end

-- The time limit of the hook extends that of the node's shutdown, so it must cover every attempt.
local function extend_shutdown(stop_ms)
  if stop_max_ms and stop_ms <= stop_max_ms then return end
  stop_max_ms = stop_ms
  local timeout_ms = settings.finish_ms + stop_ms + REPORT_MS + SAVE_MS
  mk.on("shutdown", shut_down, { name = "cron", timeout_ms = timeout_ms })
end

-- ---- offers --------------------------------------------------------------------------------------

local function count_unfinished()
  local count = 0
  for running in pairs(attempts) do
    if not running.result then count = count + 1 end
  end
  return count
end

-- The leader checks most of these conditions too, but its view can be older than this node's.
local function find_refusal(options)
  if is_shutting_down then return "the node is shutting down" end
  if not options then return "the job is not in the node's configuration" end
  if not mk.job.is_eligible(options) then return "the node is not eligible" end
  if mk.time.now_ms() - attempt.starved_ms < STARVED_MS then return "the node has no process slot" end
  if count_unfinished() >= settings.concurrency then return "the node has no free slot" end
end

-- The node runs its own definition of the job, whose references to files and variables it has resolved.
-- Returns { lease } or { refusal }.
local function answer(offer)
  if not records.is_slot(offer.slot) or math.type(offer.attempt) ~= "integer" then
    return { refusal = "the offer is invalid" }
  end
  local options = configured[offer.job]
  local refusal = find_refusal(options)
  if refusal then return { refusal = refusal } end
  local new = attempt.new(settings, options, offer)
  -- Nothing yields between the check and the registration, so a drain cannot overlook the attempt.
  attempts[new], accepted[#accepted + 1] = true, new
  has_accepted:set()
  new.replied:wait()
  if new.phase ~= "leasing" then return { lease = new.lease.id } end
  return { refusal = new.refusal or "the lease of the run has ended" }
end

-- Asks a node to prepare the next attempt of a run. Returns the ID of its lease, or nil and a reason.
function executor.offer(node, job, record)
  local offer = { job = job, slot = record.value.slot, attempt = record.value.attempt + 1 }
  local reply, err
  if node == mk.info().id then
    reply = answer(offer)
  else
    reply, err = mk.cluster.call(node, settings.prefix .. ".offer", offer)
  end
  if reply then return reply.lease, reply.refusal end
  if err.code == "not_found" then return nil, "the node does not run the application" end
  return nil, tostring(err)
end

local function run(new)
  mk.task.defer(function()
    attempts[new] = nil
    ended:set()
  end)
  new:run()
end

-- Attempts must not be children of the task that accepts them, which ends with the call or the leadership.
local function run_accepted()
  while has_accepted:wait() do
    has_accepted:clear()
    while accepted[1] do
      local new = table.remove(accepted, 1)
      if not is_shutting_down then extend_shutdown(new.stop_ms) end
      mk.task.spawn(run, new)
    end
  end
end

-- Obeys `moonkeeper cron cancel` without the leader, whose scheduler does not run while it hands over.
function executor.apply_cancellation(job)
  local slot, user = controls.cancellation(job)
  for unfinished in pairs(attempts) do
    if unfinished.options.name == job and unfinished.slot == slot then
      unfinished:stop { state = "canceled", canceled_by = user }
    end
  end
end

-- ---- drain ---------------------------------------------------------------------------------------

local function list_drain_reasons()
  local stranded, reasons = successors.find_stranded(), {} -- This call can yield, so it comes first.
  for unfinished in pairs(attempts) do
    reasons[#reasons + 1] = ("cron job %s is running"):format(unfinished.options.name)
  end
  table.sort(reasons)
  for _, name in ipairs(stranded) do
    reasons[#reasons + 1] = ("cron job %s has no other eligible node"):format(name)
  end
  return reasons
end

-- `jobs` maps the names of the jobs to their current options.
function executor.start(app_settings, jobs)
  settings, configured = app_settings, jobs
  results.start(settings.prefix)
  successors.start(settings.prefix, configured)
  mk.task.spawn(run_accepted)
  mk.cluster.handle(settings.prefix .. ".offer", answer)
  mk.job.on_drain(list_drain_reasons)
  mk.on("shutdown", shut_down, { name = "cron" })
end

return executor
