-- The decision whether a failure moves the leadership. failing_leader_work.lua tests it in a cluster.
local rule = require "moonkeeper.apps.leadership.rule"
local t = require "moonkeeper.test"

local NOW_MS = 100000
local STAYS, STEPS_DOWN = "stays", "steps down"

local FAILED_ONCE = { app = "a", work = "a/w" }
local RETRIED = { app = "a", work = "a/w", was_retried = true, deployed_index = 10 }
local REDEPLOYED = { app = "a", work = "a/w", was_retried = true, deployed_index = 11 }
local STEP_DOWN = { app = "a", work = "a/w", steps_down = true }
local DRAINED_ONCE = { app = "a", work = "a/w", delays_drain = true }
local DRAINED = { app = "a", work = "a/w", was_retried = true, delays_drain = true }
local APP_DOWN = { app = "c" }

-- The leader n1 runs the apps a and b. `ahead_ms` concerns the app c.
local function voter(id, ahead_ms)
  return { id = id, apps = { a = 1, b = 1, c = ahead_ms }, ahead_ms = { c = ahead_ms } }
end

local function rotation(tried, moved_ago_ms)
  return { tried = tried, moved_ms = NOW_MS - moved_ago_ms, index = 10 }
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
  { "all voters tried within 30 s", { RETRIED }, STAYS, STAYS, rotation = PAUSED },
  { "all voters tried 30 s ago", { RETRIED }, "n3", STAYS, rotation = DUE },
  { "a new version", { REDEPLOYED }, "n2", STAYS, rotation = PAUSED },
  { "no voter", { RETRIED }, STAYS, STAYS, voters = {} },
  { "a voter without another app", { RETRIED }, "n3", STAYS, voters = { LACKS_B, voter "n3" } },
  { "no voter with the app", { { app = "c", work = "c/w", was_retried = true } }, STAYS, STAYS },

  { "step_down", { STEP_DOWN }, "n2", "n2" },
  { "step_down within 30 s", { STEP_DOWN }, STAYS, STAYS, rotation = PAUSED },
  { "step_down after 30 s", { STEP_DOWN }, "n3", "n3", rotation = DUE },
  { "step_down alone", { STEP_DOWN }, STEPS_DOWN, STEPS_DOWN, voters = {} },
  { "step_down alone within 30 s", { STEP_DOWN }, STAYS, STAYS, voters = {}, rotation = PAUSED },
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
    rotation = case.rotation or { tried = {} },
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
