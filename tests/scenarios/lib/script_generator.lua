-- Generates random, readable Lua scripts from the operations in scripts/random_runtime.lua. The
-- output depends only on math.random, and therefore on the test's seed.
local generator = {}

local random = math.random

generator.locks = { "a", "b", "c" }
generator.leaders = { "v", "w" }
local PROGRAMS = { "quick", "slow", "polite", "stubborn", "endless" }

local function one_of(list)
  return list[random(#list)]
end

-- Returns a log-uniformly distributed duration.
local function ms(min, max)
  return math.floor(min * (max / min) ^ random())
end

-- Appends a line. `out` holds the lines, the nesting depth and the remaining statement budget.
local function write(out, ...)
  out.lines[#out.lines + 1] = ("  "):rep(out.depth) .. string.format(...)
end

local statements

-- Emits call(..., function(at) ... end) with a random body. `rank` is the highest rank of the
-- enclosing locks. To avoid deadlock, only locks of a higher rank are acquired without a timeout.
local function enclose(out, rank, opening, ...)
  write(out, opening .. "function(at)", ...)
  out.depth = out.depth + 1
  statements(out, rank)
  out.depth = out.depth - 1
  write(out, "end)")
end

local function program_options(timeout_ms)
  local o = {}
  if timeout_ms then
    o[#o + 1] = "timeout_ms = " .. timeout_ms
  end
  if random(3) > 1 then
    o[#o + 1] = "stop_ms = " .. ms(20, 7000)
  end
  if random(3) == 1 then
    o[#o + 1] = 'stdout = "drop"'
  end
  return "{ " .. table.concat(o, ", ") .. " }"
end

local kinds = {}

function kinds.sleep(out)
  write(out, "sleep(at, %d)", ms(1, 2000))
end

function kinds.fail(out)
  out.fails = out.fails + 1
  write(out, "if chance(at, %d) then fail(at, %q) end", random(100), "fault " .. out.fails)
end

function kinds.run(out)
  write(out, "run(at, %q, %s)", one_of(PROGRAMS), program_options(ms(50, 10000)))
end

function kinds.start(out)
  write(out, "local p = start(at, %q, %s)", one_of(PROGRAMS), program_options())
  local after = random(4)
  if after <= 2 then
    write(out, "p:wait(%d)", ms(10, 2000))
  end
  if after == 2 then
    write(out, "p:stop()")
  end
  if after == 3 then
    write(out, "p:kill(%q)", one_of { "TERM", "KILL" })
  end
end

function kinds.spawn(out, rank)
  enclose(out, rank, "local t = spawn(at, ")
  local after = random(4)
  if after == 1 then
    write(out, "join(at, t)")
  end
  if after == 2 then
    write(out, "join(at, t, %d)", ms(10, 2000))
  end
  if after == 3 then
    write(out, "sleep(at, %d)", ms(1, 500))
    write(out, "cancel(at, t)")
    if random(2) == 1 then
      write(out, "join(at, t)")
    end
  end
end

function kinds.defer(out, rank)
  enclose(out, rank, "defer(at, ")
end
function kinds.scope(out, rank)
  enclose(out, rank, "scope(at, ")
end
function kinds.map(out, rank)
  enclose(out, rank, "map(at, %d, %d, ", random(4), random(3))
end
function kinds.within_ms(out, rank)
  enclose(out, rank, "within_ms(at, %d, ", ms(5, 3000))
end
function kinds.try(out, rank)
  enclose(out, rank, "try(at, %s, ", random(2) == 1)
end
function kinds.in_coroutine(out, rank)
  enclose(out, rank, "in_coroutine(at, ")
end
function kinds.event(out)
  write(out, "event(at, %d, %d)", ms(1, 300), ms(1, 300))
end
function kinds.channel(out)
  write(out, "channel(at, %d, %d)", random(5), random(3))
end
function kinds.every(out, rank)
  enclose(out, rank, "every(at, %d, %d, ", ms(20, 1000), random(3))
end
function kinds.after(out, rank)
  enclose(out, rank, "after(at, %d, ", ms(1, 1000))
end

-- No calls or ticks are generated inside handlers and hooks, because they would cause infinite
-- recursion.
function kinds.call(out)
  if not out.in_handler then
    write(out, "call(at, %q, %q, %d)", "n" .. random(3), "ask", ms(10, 4000))
  end
end

function kinds.tick(out)
  if not out.in_handler then
    write(out, "tick(at)")
  end
end

function kinds.check(out)
  write(out, "check(at)")
end
function kinds.transfer(out)
  write(out, "transfer(at)")
end
function kinds.spin(out)
  write(out, "spin(at, %d)", ms(1000, 300000))
end

function kinds.lease(out, rank)
  enclose(out, rank, "lease(at, %d, %s, ", ms(300, 6000), random(2) == 1)
end

-- Returns a random lock name, its options and the rank for its body.
local function random_lock(rank)
  local which, o = random(#generator.locks), {}
  local limited = which <= rank or random(2) == 1
  if limited then
    o[#o + 1] = "timeout_ms = " .. ms(20, 4000)
  end
  if random(5) > 1 then
    o[#o + 1] = "ttl_ms = " .. ms(300, 6000)
  end
  return generator.locks[which], "{ " .. table.concat(o, ", ") .. " }", math.max(rank, which)
end

function kinds.lock(out, rank)
  local name, options, inside = random_lock(rank)
  enclose(
    out,
    inside,
    "lock(at, %q, %s, %s, ",
    name,
    options,
    random(4) == 1 and tostring(ms(10, 4000)) or "nil"
  )
end

function kinds.hold(out, rank)
  local name, options, inside = random_lock(rank)
  enclose(out, inside, "hold(at, %q, %s, ", name, options)
end

-- Repeating a name increases its weight.
local leaves = {
  "sleep",
  "run",
  "run",
  "run",
  "run",
  "run",
  "start",
  "start",
  "fail",
  "event",
  "channel",
  "call",
  "tick",
  "check",
  "transfer",
  "spin",
}
local blocks = {
  "spawn",
  "spawn",
  "spawn",
  "defer",
  "scope",
  "scope",
  "map",
  "within_ms",
  "within_ms",
  "try",
  "try",
  "in_coroutine",
  "every",
  "after",
  "lease",
  "hold",
  "lock",
  "lock",
  "lock",
  "lock",
  "lock",
  "lock",
}

function statements(out, rank)
  local count = random(3)
  for _ = 1, count do
    out.left = out.left - 1
    local deeper = out.depth < 6 and out.left > 0 and random(5) <= 3
    kinds[one_of(deeper and blocks or leaves)](out, rank)
  end
end

-- Returns the source of a random script.
function generator.script()
  local out = { lines = {}, depth = 0, fails = 0 }
  local function top(size, opening, ...)
    out.left = size
    enclose(out, 0, opening, ...)
  end
  for _ = 1, random(3) do
    top(random(12), "loop(%d, ", ms(50, 1500))
  end
  for i = 1, random(0, #generator.leaders) do
    top(
      random(10),
      "leader(%q, { grace_ms = %d, on_error = %q, settle_ms = %d }, ",
      generator.leaders[i],
      ms(1, 6000),
      one_of { "retry", "retry", "step_down", "stop" },
      random(4) == 1 and ms(1, 500) or 0
    )
  end
  out.in_handler = true
  if random(2) == 1 then
    top(random(8), "handler(%q, ", "ask")
  end
  if random(2) == 1 then
    top(random(6), "hook({ timeout_ms = %d }, ", ms(20, 5000))
  end
  return table.concat(out.lines, "\n") .. "\n"
end

return generator
