-- Script for `moonkeeper demo`. Logs the hooks that fire on each node, and runs a job on the
-- leader. After a failover, the new leader resumes the job from its last checkpoint.
local mk = require "moonkeeper"

local PROGRESS = "demo/progress"
local RECENT_MS = 1000
local RETRY_MS = 1000

mk.on("leader_elected", function(ev)
  mk.log.info(
    ev.is_self and "hook leader_elected: leading" or "hook leader_elected: following",
    { leader = ev.leader_id, term = ev.term }
  )
end)

mk.on("leader_lost", function(ev)
  mk.log.info("hook leader_lost", { leader = ev.last_leader_id, reason = ev.reason })
end)

-- Only recent commits are logged, because a restarted node also receives all commits that it
-- missed.
mk.on("commit", function(ev)
  local is_bookkeeping = ev.args.key:find "^demo/" or ev.args.key:find "^lock/"
  if mk.time.wall_ms() - ev.time_ms < RECENT_MS and not is_bookkeeping then
    local value = type(ev.args.value) == "table" and "{...}" or tostring(ev.args.value)
    mk.log.info("hook commit", { index = ev.index, key = ev.args.key, value = value })
  end
end, { machine = "kv", cmd = "set" })

-- Runs the next step as a child process and writes a checkpoint. The write is fenced, so a former
-- leader cannot store a checkpoint. Returns nil and an error on failure.
local function run_step()
  local progress, err = mk.kv.get(PROGRESS)
  if err then
    return nil, err
  end
  local last_step = progress and progress.step or 0
  local step = last_step + 1
  mk.log.info("job: running step " .. step)
  local result, exec_err = mk.exec.run { "sleep", "2" }
  if not result then
    return nil, exec_err
  elseif result.code ~= 0 then
    return nil, "the program has failed"
  end
  return mk.kv.set(PROGRESS, { step = step, node = mk.info().id })
end

-- The job starts when the leader is ready and is canceled before the leader's lease can expire.
mk.while_leader("job", function()
  while true do
    local done, err = run_step()
    if not done then
      mk.log.warn("job: step failed", { err = tostring(err) })
      mk.task.sleep(RETRY_MS)
    end
  end
end, { interruptible = true })
