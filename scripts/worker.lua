-- worker: programs that run on the leader and nowhere else, for as long as it leads. Settings, keys and
-- promises are in scripts/README.md.
--
-- Each is started again when it ends, after a pause that doubles with every failure. On a host where one of
-- them fails again and again, leadership is handed on: to a node where none was given up lately.
--
-- worker/attempts.lua counts in the log, so that an attempt counts although the leader dies of it;
-- worker/trials.lua finds out which worker it was.
local mk = require "moonkeeper"
local attempts = require "worker.attempts"
local trials = require "worker.trials"

local LOOK_MS = 1000 -- whether somebody wants a worker back that was given up
local HAND_OVER_MS = 5000 -- beyond what the programs need to stop

local settings = mk.config.declare {
  prefix = { type = "string", min = 1, default = "worker" },
  avoid_ms = { type = "integer", min = 0, default = 600000 },
  workers = { type = "table", required = true, min = 1, unique = "name", items = { type = "table", fields = {
    name = { type = "string", required = true, format = "name" },
    argv = { type = "table", required = true, min = 1, items = { type = "string" } },
    env = { type = "table", values = { type = "string" }, format = "environment" },
    cwd = { type = "string" },
    stop_signal = { type = "string", default = "TERM",
      one_of = { "TERM", "INT", "HUP", "QUIT", "USR1", "USR2", "KILL" } },
    stop_ms = { type = "integer", min = 0, default = 5000 },
    restart_ms = { type = "integer", min = 1, default = 500 },
    restart_max_ms = { type = "integer", min = 1, default = 60000 },
    well_after_ms = { type = "integer", min = 1, default = 10000 },
    give_up_after = { type = "integer", min = 0, default = 5 },
  } } },
}

local me = mk.info().id
local longest_stop_ms = 0
for _, worker in ipairs(settings.workers) do
  longest_stop_ms = math.max(longest_stop_ms, worker.stop_ms)
end

-- Where workers were given up ------------------------------------------------------------------------

local function given_up_key(node) return settings.prefix .. "/given_up/" .. node end

-- A voter that is there, and on which no worker was given up lately.
local function find_better_node()
  for _, peer in ipairs(mk.raft.status().peers) do
    if peer.id ~= me and peer.voter and peer.online then
      local record, err = mk.kv.get(given_up_key(peer.id))
      if not record and not err then return peer.id end
      if record and mk.time.wall_ms() - record.at_ms >= settings.avoid_ms then return peer.id end
    end
  end
end

-- This host cannot run it. When the hand-over comes about, all that works for the leadership ends here, this
-- task too.
local function hand_on(lead, worker, why)
  mk.kv.set(given_up_key(me), { worker = worker.name, why = why, at_ms = mk.time.wall_ms() },
    { fence = lead.token, reserve = true })
  local other = find_better_node()
  if not other then
    mk.log.error("worker: it fails, and there is no better node", { worker = worker.name, why = why })
    return
  end
  mk.log.warn("worker: it fails here, handing leadership on", { worker = worker.name, why = why, to = other })
  local _, err = mk.raft.transfer_leadership(other, longest_stop_ms + HAND_OVER_MS)
  mk.log.warn("worker: leadership was not handed on", { err = tostring(err) })
end

-- One worker -----------------------------------------------------------------------------------------

local given_up = mk.metrics.gauge("worker_given_up", nil,
  { help = "Workers that this leader does not start, for leaders were lost with them." })

local resting = {} -- names

-- Tell who looks at this node that a worker is given up; nil: it is not, or another node leads.
local function tell_resting(name, text)
  resting[name] = text
  mk.alert(name, text)
  local count = 0
  for _ in pairs(resting) do count = count + 1 end
  given_up:set(count)
end

-- Work that is killed with the leadership says nothing any more.
mk.on("role_change", function(ev)
  if ev.to == "leader" then return end
  for _, worker in ipairs(settings.workers) do tell_resting(worker.name, nil) end
end, { name = "worker" })

-- Run it to its end: how it ended, in words.
local function run(worker, log)
  log:begin()
  local process, err = mk.exec.spawn(worker.argv, { env = worker.env, cwd = worker.cwd,
    stop_signal = worker.stop_signal, stop_ms = worker.stop_ms })
  if not process then return tostring(err) end
  mk.log.info("worker: started", { worker = worker.name, pid = process.pid, token = log.lead.token })
  log:write("running", { pid = process.pid })
  local ended = process:wait(worker.well_after_ms)
  if not ended then
    log:went_well()
    log:write("running", { pid = process.pid })
    trials.over(worker.name)
    mk.kv.delete(given_up_key(me), { fence = log.lead.token })
    ended = process:wait()
    log.failures = 1 -- as if it had just begun
  end
  return ended.signal and "it was killed by SIG" .. ended.signal or "it exited with " .. ended.code
end

-- One attempt, in a task of its own: a planned end gives it back.
local function try(worker, log)
  trials.begin(worker.name, log.losses)
  local is_over = false
  mk.task.defer(function()
    if not is_over and not log.lead:is_lost() then log:give_back() end
  end)
  local how = run(worker, log)
  is_over, log.losses = true, 0 -- the leader has lived to see it
  return how
end

local function pause_ms(worker, count)
  return math.min(worker.restart_ms << math.min(count, 30), worker.restart_max_ms)
end

-- Leaders were lost with it, one after the other. It rests for avoid_ms, or until its key is deleted.
local function rest(worker, log)
  local until_ms = log.rests_until_ms -- by the clock of the cluster
  if not until_ms then
    until_ms = mk.time.cluster_time_ms() + settings.avoid_ms
    mk.log.error("worker: given up: leaders were lost while it began", { worker = worker.name,
      losses = log.losses, retry_in_ms = settings.avoid_ms, start_now = "moonkeeper kv del " .. log.key })
    log:write("given_up", { until_ms = until_ms })
  end
  tell_resting(worker.name, ("the worker %s is given up, for leaders were lost with it; %s starts it")
    :format(worker.name, "moonkeeper kv del " .. log.key))
  mk.task.defer(function() tell_resting(worker.name, nil) end)
  while mk.time.cluster_time_ms() < until_ms do
    if log:fetch() == nil then
      mk.log.info("worker: it is started again, as somebody wishes", { worker = worker.name })
      log:went_well()
      return
    end
    mk.task.sleep(math.min(LOOK_MS, math.max(1, until_ms - mk.time.cluster_time_ms())))
  end
  log.losses = worker.give_up_after - 1 -- one more attempt
end

local function supervise(lead, worker)
  if settings.prefix ~= "worker" then assert(mk.kv.protect(settings.prefix .. "/")) end
  trials.over(worker.name) -- one that was killed with the lease has not said so
  local log = attempts.new(lead, settings.prefix, worker)
  if worker.give_up_after > 0 and log.losses >= worker.give_up_after then
    mk.task.spawn(rest, worker, log):join()
  elseif log.losses > 1 then
    mk.log.warn("worker: leaders were lost while it began", { worker = worker.name, losses = log.losses,
      retry_in_ms = pause_ms(worker, log.losses - 1) })
    mk.task.sleep(pause_ms(worker, log.losses - 1))
  end
  while true do
    local how = assert(mk.task.spawn(try, worker, log):join())
    local wait_ms = pause_ms(worker, log.failures - 1)
    mk.log.warn("worker: " .. how, { worker = worker.name, failures = log.failures, retry_in_ms = wait_ms })
    log:write("waiting", { how = how })
    if log.failures == worker.give_up_after then
      hand_on(lead, worker, how)
      log.failures = 0
    end
    mk.task.sleep(wait_ms)
  end
end

attempts.announce(settings.prefix)
for _, worker in ipairs(settings.workers) do
  mk.while_leader("worker " .. worker.name, function(lead) supervise(lead, worker) end,
    { grace_ms = worker.stop_ms + 1000 })
end
