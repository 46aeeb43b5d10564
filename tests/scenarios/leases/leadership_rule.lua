-- The decision whether a failure moves the leadership. failing_leader_work.lua tests it in a
-- cluster.
local rule = require "moonkeeper.apps.leadership.rule"
local t = require "moonkeeper.test"
local waits = require "moonkeeper.apps.leadership.waits"

local NOW_MS = 100000
local STAYS, STEPS_DOWN = "stays", "steps down"

local FAILED_ONCE = { app = "a", work = "a/w" }
local BRIEF = { app = "a", work = "a/w", was_retried = true }
local RETRIED =
  { app = "a", work = "a/w", was_retried = true, is_lasting = true, deployed_index = 10 }
local REDEPLOYED =
  { app = "a", work = "a/w", was_retried = true, is_lasting = true, deployed_index = 11 }
local STEP_DOWN = { app = "a", work = "a/w", steps_down = true }
local DRAINED_ONCE = { app = "a", work = "a/w", delays_drain = true }
local DRAINED = { app = "a", work = "a/w", was_retried = true, delays_drain = true }
local APP_DOWN = { app = "c" }

-- The leader n1 runs the apps a and b. `ahead_ms` concerns the app c.
local function voter(id, ahead_ms)
  return { id = id, apps = { a = 1, b = 1, c = ahead_ms }, ahead_ms = { c = ahead_ms } }
end

local function rotation(tried, moved_ago_ms)
  return { tried = tried, moved_ms = NOW_MS - moved_ago_ms, index = 10, waits = {}, left = {} }
end

-- Returns a rotation in which one wait ends after `remaining_ms`.
local function waiting(key, remaining_ms, left)
  local wait = { delay_ms = 30000, since_ms = NOW_MS - 30000 + remaining_ms }
  return { tried = {}, waits = { [key] = wait }, left = left or { n2 = 2, n3 = 1 } }
end

local LACKS_B = { id = "n2", apps = { a = 1, c = 1 }, ahead_ms = { c = 60000 } }
local N2_TRIED = rotation({ n2 = 1 }, 0)
local PAUSED = rotation({ n2 = 2, n3 = 1 }, 29999)
local DUE = rotation({ n2 = 2, n3 = 1 }, 30000)

-- Each case has a name, the failures, and the outcomes without and with healthy work on the leader.
local CASES = {
  { "no failure", {}, STAYS, STAYS },
  { "a first failure", { FAILED_ONCE }, STAYS, STAYS },
  { "a failed retry", { RETRIED }, "n2", STAYS },
  { "an untried voter", { RETRIED }, "n3", STAYS, rotation = N2_TRIED },
  { "a failure of less than 10 s", { BRIEF }, STAYS, STAYS },
  { "all voters tried", { RETRIED }, "n3", STAYS, rotation = PAUSED },
  { "during the wait of the work", { RETRIED }, STAYS, STAYS, rotation = waiting("a/w", 1) },
  { "after the wait of the work", { RETRIED }, "n2", STAYS, rotation = waiting("a/w", 0) },
  { "during the wait of other work", { RETRIED }, "n2", STAYS, rotation = waiting("a/x", 1) },
  { "a new version", { REDEPLOYED }, "n2", STAYS, rotation = PAUSED },
  { "no voter", { RETRIED }, STAYS, STAYS, voters = {} },
  { "a voter without another app", { RETRIED }, "n3", STAYS, voters = { LACKS_B, voter "n3" } },
  {
    "no voter with the app",
    { { app = "c", work = "c/w", was_retried = true, is_lasting = true } },
    STAYS,
    STAYS,
  },

  { "step_down", { STEP_DOWN }, "n2", "n2" },
  { "step_down during the wait", { STEP_DOWN }, STAYS, STAYS, rotation = waiting("a", 1) },
  { "step_down after the wait", { STEP_DOWN }, "n3", "n3", rotation = waiting("a", 0) },
  { "step_down to a new voter", { STEP_DOWN }, "n3", "n3", rotation = waiting("a", 1, { n2 = 1 }) },
  { "step_down alone", { STEP_DOWN }, STEPS_DOWN, STEPS_DOWN, voters = {} },
  {
    "step_down alone during the wait",
    { STEP_DOWN },
    STAYS,
    STAYS,
    voters = {},
    rotation = waiting("a", 1),
  },
  { "step_down after another failure", { FAILED_ONCE, STEP_DOWN }, "n2", "n2" },

  { "an app down everywhere", { APP_DOWN }, STAYS, STAYS },
  { "an app down briefly", { APP_DOWN }, STAYS, STAYS, voters = { voter("n2", 1999) } },
  { "an app down for 2 s", { APP_DOWN }, "n2", STAYS, voters = { voter("n2", 2000) } },
  {
    "an app down for 60 s",
    { APP_DOWN },
    "n2",
    "n3",
    voters = { voter("n2", 59999), voter("n3", 60000) },
  },
  {
    "an app down within 30 s of a move",
    { APP_DOWN },
    STAYS,
    STAYS,
    voters = { voter("n2", 60000) },
    rotation = PAUSED,
  },
  { "one app in exchange for another", { APP_DOWN }, STAYS, STAYS, voters = { LACKS_B } },
  { "an app down during a drain", { APP_DOWN }, STAYS, STAYS, fallbacks = { "n4" } },

  { "drained work within 30 s", { DRAINED }, STAYS, STAYS, rotation = PAUSED },
  { "drained work after 30 s", { DRAINED }, "n3", "n3", rotation = DUE },
  { "drained work during its wait", { DRAINED }, "n2", "n2", rotation = waiting("a/w", 1) },
  { "a brief failure during a drain", { BRIEF }, "n2", STAYS, fallbacks = { "n4" } },
  {
    "a draining node tried",
    { BRIEF },
    STAYS,
    STAYS,
    fallbacks = { "n4" },
    rotation = rotation({ n4 = 1 }, 0),
  },
  { "a first failure of drained work", { DRAINED_ONCE }, STAYS, STAYS, fallbacks = { "n4" } },
  { "a failed retry of drained work", { DRAINED }, "n2", "n2", fallbacks = { "n4" } },
  {
    "drained work on all voters",
    { DRAINED },
    "n4",
    "n4",
    fallbacks = { "n4" },
    rotation = PAUSED,
  },
  {
    "other work during a drain",
    { RETRIED },
    "n4",
    STAYS,
    fallbacks = { "n4" },
    rotation = PAUSED,
  },
}

local function decide(case, has_healthy_work)
  local move = rule.decide {
    now_ms = NOW_MS,
    apps = { a = 1, b = 1 },
    has_healthy_work = has_healthy_work,
    failures = case[2],
    voters = case.voters or { voter "n2", voter "n3" },
    fallbacks = case.fallbacks or {},
    rotation = case.rotation or { tried = {}, waits = {}, left = {} },
  }
  if not move then
    return STAYS
  end
  return move.successor or STEPS_DOWN
end

for _, case in ipairs(CASES) do
  local name, _, alone, beside_healthy_work = table.unpack(case)
  t.it(name, function()
    t.eq(decide(case, false), alone, "without healthy work")
    t.eq(decide(case, true), beside_healthy_work, "beside healthy work")
  end)
end

t.it("a wait triples up to an hour, and expires ten minutes after it was needed", function()
  local record = { waits = {}, left = { n1 = 0 }, displaced = {}, movers = { a = 0 } }
  waits.refresh(record, "a", 2, 0)
  for _, seconds in ipairs { 30, 90, 270, 810, 2430, 3600, 3600 } do
    waits.count_move(record, { a = true }, 0)
    t.eq(waits.remaining_ms(record, "a", 0), seconds * 1000)
  end
  waits.refresh(record, "a", 1, 1) -- This node still runs the previous version.
  waits.expire(record, 600000)
  t.eq({ waits.remaining_ms(record, "a", 0), record.left, record.movers }, { 3600000, {}, {} })
  waits.expire(record, 600001)
  t.eq(record.waits, {})
end)
