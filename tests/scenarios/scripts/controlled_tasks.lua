-- A queue whose tasks do what their arguments say. Each attempt first runs the program "work".
local mk = require "moonkeeper"

local STEPS = {}

function STEPS.error()
  error("no luck", 0)
end

function STEPS.postpone(args, run)
  run:postpone(args.ms, { hold_kind = args.hold })
  mk.kv.set("unreachable", true)
end

function STEPS.postpone_long(_, run)
  run:postpone(300000)
end

function STEPS.fail(_, run)
  run:fail "card declined"
  mk.kv.set("unreachable", true)
end

function STEPS.catch(args, run)
  pcall(STEPS[args.inner], args, run)
end

function STEPS.lock(args, run)
  mk.lock.with("inner", function()
    STEPS.catch(args, run)
  end)
end

function STEPS.child(args, run)
  mk.task.spawn(function()
    mk.task.sleep(100)
    STEPS[args.inner](args, run)
  end)
end

function STEPS.defer(args, run)
  mk.task.defer(function()
    STEPS[args.inner](args, run)
  end)
end

function STEPS.defer_and_raise(args, run)
  STEPS.defer(args, run)
  STEPS.error()
end

function STEPS.blame_cancellation(_, run)
  if not pcall(mk.task.sleep, 3600000) then
    pcall(run.fail, run, "the request has failed")
  end
end

function STEPS.misuse(_, run)
  local errors = {}
  for i, call in ipairs {
    { run.postpone, 1000 },
    { run.postpone, run, -1 },
    { run.postpone, run, "5" },
    { run.postpone, run, 0 / 0 },
    { run.postpone, run, math.huge },
    { run.postpone, run, 1, { hold = true } },
    { run.fail, run },
    { run.fail, run, { status = 404 } },
  } do
    errors[i] = select(2, pcall(table.unpack(call)))
  end
  return { errors = errors, run = run }
end

-- args.steps has the names of the STEPS for the first attempts.
local function perform(args, run)
  mk.task.defer(function()
    mk.kv.set("deferred/" .. run.id, run.attempt)
  end)
  mk.exec.run({ "work", args.name or run.id }, { check = true })
  local step = args.steps and args.steps[run.attempt]
  return step and STEPS[step](args, run)
end

mk.queue("tasks"):define {
  plain = perform,
  single = { run = perform, concurrency = 1 },
  retried = { run = perform, retries = 2, retry_ms = 2000, concurrency = 3, overdue_ms = 8000 },
  persistent = { run = perform, retries = 1000, retry_ms = 100, retry_max_ms = 1000 },
}
