-- Checks the processes and events of generated scripts against the invariants listed in
-- chaos/random_scripts.lua.
local t = require "moonkeeper.test"

local invariants = {}

local function format_run(run)
  return ("%s on n%d at %.3f ms until %s, under %s in %s"):format(
    run.name,
    run.node,
    run.started_ms,
    run.ended_ms and ("%.3f ms (%s)"):format(run.ended_ms, run.signal or run.code) or "now",
    run.arguments:match "^%S+",
    run.arguments:match "%S+$"
  )
end

local function split(list)
  return list == "-" and function() end or list:gmatch "[^,]+"
end

-- Checks that processes started by different holders of a lock never overlap. A process started
-- inside nested locks is checked against each of those locks.
function invariants.check_exclusive(runs)
  local running = {} -- lock name -> runs that may still be active
  for _, run in ipairs(runs) do
    for held in split(run.arguments:match "^%S+") do
      local name, holder = held:match "^([^:]+):(.+)$"
      local left = { { run = run, holder = holder } }
      for _, other in ipairs(running[name] or {}) do
        if (other.run.ended_ms or math.huge) > run.started_ms then
          if other.holder ~= holder then
            t.fail(
              ("two holders of %s ran processes concurrently:\n  %s\n  %s"):format(
                name,
                format_run(other.run),
                format_run(run)
              )
            )
          end
          left[#left + 1] = other
        end
      end
      running[name] = left
    end
  end
end

-- Checks that processes exit before their enclosing block returns. Event times are truncated to
-- milliseconds.
function invariants.check_blocks(runs, left)
  local over = {}
  for _, ev in ipairs(left) do
    if not ev.payload.canceled then
      over[ev.payload.block] = ev.time_ms + 1
    end
  end
  for _, run in ipairs(runs) do
    for block in split(run.arguments:match "%S+$") do
      if over[block] and (run.ended_ms or math.huge) > over[block] then
        t.fail(
          ("block %s returned at %d ms while its process was running:\n  %s"):format(
            block,
            over[block] - 1,
            format_run(run)
          )
        )
      end
    end
  end
end

-- Checks that tokens increase from holder to holder. All while_leader runs in a term share one
-- token.
function invariants.check_tokens(held, leads)
  local last = {}
  for _, ev in ipairs(held) do
    local lock = ev.payload.lock
    t.gt(ev.payload.token, last[lock] or 0, ("the token of %s at %d ms"):format(lock, ev.time_ms))
    last[lock] = ev.payload.token
  end
  local newest = 0
  for _, ev in ipairs(leads) do
    t.ge(ev.payload.token, newest, ("the leader token at %d ms"):format(ev.time_ms))
    newest = ev.payload.token
  end
end

-- Checks that no write succeeds if a write with a newer token completed before it started.
function invariants.check_fences(writes, wrote)
  local began = {}
  for _, ev in ipairs(writes) do
    began[ev.payload.id] = ev.time_ms
  end
  local newest, done = {}, {} -- per fence: the highest token, and the writes that raised it
  for _, ev in ipairs(wrote) do
    local w = ev.payload
    for _, before in ipairs(done[w.fence] or {}) do
      if before.at_ms < began[w.id] and before.token > w.token then
        t.fail(
          ("out/%s was written under token %d, %d ms after token %d"):format(
            w.fence,
            w.token,
            ev.time_ms - before.at_ms,
            before.token
          )
        )
      end
    end
    if w.token > (newest[w.fence] or 0) then
      newest[w.fence] = w.token
      done[w.fence] = done[w.fence] or {}
      table.insert(done[w.fence], { token = w.token, at_ms = ev.time_ms })
    end
  end
end

-- Patterns of expected error events.
local errors = {
  "generated", -- raised by the script
  "killed: did not exit in time", -- 5 s after cancellation, or at lease expiry
  "killed: deferred functions timed out",
  "killed: exceeded the CPU time limit", -- spin
  "^hook exceeded timeout_ms", -- A location or a hint can follow.
  "^child tasks exceeded the hook.s timeout_ms",
  "^the node is shutting down; generation %d+ is still running$", -- an interrupted reload
}

function invariants.check_errors(events)
  for _, ev in ipairs(events) do
    local is_expected = false
    for _, pattern in ipairs(errors) do
      is_expected = is_expected or ev.message:find(pattern)
    end
    if not is_expected then
      t.fail(
        ("n%d reported an error at %d ms, %s: %s"):format(ev.node, ev.time_ms, ev.where, ev.message)
      )
    end
  end
end

function invariants.check_all(c)
  local runs = c:programs()
  local function events_named(what)
    return c:events { name = "generated." .. what }
  end
  for _, ev in ipairs(events_named "wrong") do
    t.fail(("n%d at %d ms: %s"):format(ev.node, ev.time_ms, ev.payload.text))
  end
  invariants.check_exclusive(runs)
  invariants.check_blocks(runs, events_named "left")
  invariants.check_tokens(events_named "held", events_named "leads")
  invariants.check_fences(events_named "writes", events_named "wrote")
  invariants.check_errors(c:events { name = "error" })
end

return invariants
