-- Tests the budget that the finished runs of all queues share, and the end of removed kinds and
-- queues.
local t = require "moonkeeper.test"

t.requires "sim"

local MIB, ONCE = 1 << 20, { seeds = 1, timeout_ms = 4000000 }
local QUOTA_BYTES, PADDING = 4 * MIB, ("x"):rep(32000) -- The budget holds about 32 tasks.
local LIMITS = {
  history = 1000,
  history_bytes = 16 * MIB,
  failed_history = 1000,
  failed_history_bytes = 8 * MIB,
}
local APP = "tests/scenarios/scripts/two_queues.lua"

local function set_quota(c, bytes)
  t.ok(c:propose("mk.quota", "set", { bytes = bytes }))
end

local function start(quota_bytes)
  local c = t.cluster { n = 1 }
  c:start()
  c:wait_leader()
  set_quota(c, quota_bytes or QUOTA_BYTES)
  t.ok(c:deploy("app", APP, { trial_ms = 0 }))
  return c
end

-- Runs tasks one after another, and returns their IDs. `how` is "plain", "keyed" or "failing".
local function run(c, queue, how, count)
  local ids = {}
  for i = 1, count do
    ids[i] = t.ok(c:propose("mk.jobs", "submit", {
      queue = queue,
      kind = "work",
      key = how == "keyed" and "key " .. c:now_ms() or nil,
      args = { how, PADDING },
    })).id
    c:run_for(200)
  end
  return ids
end

local function count_retained(c, queue, ids)
  local count = 0
  for _, id in ipairs(ids) do
    if c:query("mk.jobs", "run", { queue = queue, id = id }) then
      count = count + 1
    end
  end
  return count
end

local function has_problem(c, severity, text)
  c:run_for(31000)
  for _, problem in ipairs(c:node(1):status().problems) do
    if problem.cause:find(text) then
      return problem.severity == severity
    end
  end
  return false
end

local function has_key_warning(c)
  return has_problem(c, "warning", "idempotency key")
end

local function define(c, kinds)
  t.ok(c:propose("mk.jobs", "define", { queue = "other", limits = LIMITS, kinds = kinds }))
end

local function remove_kinds(c, count)
  for i = 1, count do
    define(c, { ["kind" .. i] = { policy = {} } })
    define(c, { ["kind" .. i] = {} })
  end
  c:run_for(2000)
end

-- Adds a finished run to the queue "other", and returns its ID.
local function finish(c, kind, args, policy)
  local task = { queue = "other", kind = kind, keep = true, args = args, policy = policy or {} }
  local id = t.ok(c:propose("mk.jobs", "submit", task)).id
  t.ok(c:propose("mk.jobs", "cancel", { queue = "other", id = id }))
  return id
end

local function get_kind(c, queue, kind)
  return c:query("mk.jobs", "kind", { queue = queue, kind = kind })
end

t.describe("the budget for finished runs", function()
  t.it("evicts from the queue that retains the most", function()
    local c <close> = start()
    local few, many = run(c, "a", "plain", 8), run(c, "b", "keyed", 30)
    t.eq({ count_retained(c, "a", few), count_retained(c, "b", many) }, { 8, 24 })
  end, ONCE)

  t.it("evicts plain successes, then keys with a warning, and then failures [slow]", function()
    local c <close> = start()
    local failed, keyed = run(c, "a", "failing", 10), run(c, "a", "keyed", 10)
    local plain = run(c, "a", "plain", 30)
    local function count_all()
      return {
        count_retained(c, "a", plain),
        count_retained(c, "a", keyed),
        count_retained(c, "a", failed),
      }
    end
    t.eq({ count_all(), has_key_warning(c) }, { { 12, 10, 10 }, false })
    run(c, "a", "failing", 17)
    t.eq({ count_all(), has_key_warning(c) }, { { 0, 4, 10 }, true })
    run(c, "a", "failing", 10)
    t.eq(count_all(), { 0, 0, 4 })
  end, ONCE)

  t.it("warns for an hour, and only of keys that are younger than that [long]", function()
    local c <close> = start()
    local keyed = run(c, "a", "keyed", 33)
    t.ok(has_key_warning(c))
    c:run_for(3600000)
    run(c, "a", "keyed", 5)
    t.eq({ count_retained(c, "a", keyed), has_key_warning(c) }, { 27, false })
  end, ONCE)

  t.it("keeps a result for its waiter although keys fill the budget [slow]", function()
    local c <close> = start(16 * MIB)
    run(c, "a", "keyed", 130)
    for _ = 1, 5 do
      t.eq(count_retained(c, "a", run(c, "a", "plain", 1)), 1)
    end
  end, ONCE)

  t.it("reports that a kind has lost its only failed task [slow]", function()
    local c <close> = start()
    local args = { queue = "a", kind = "work", args = { "failing", PADDING:rep(9) } }
    local id = t.ok(c:propose("mk.jobs", "submit", args)).id
    set_quota(c, MIB)
    run(c, "b", "plain", 1)
    t.eq(
      { count_retained(c, "a", { id }), has_problem(c, "error", "that had failed") },
      { 0, true }
    )
  end, ONCE)

  t.it("admits a task that is larger than what its submission evicts [slow]", function()
    local c <close> = start()
    run(c, "a", "plain", 32)
    set_quota(c, MIB)
    t.err("quota_exceeded", c:propose("kv", "set", { key = "probe", value = 1 }))
    t.ok(
      c:propose(
        "mk.jobs",
        "submit",
        { queue = "b", kind = "work", args = { "plain", PADDING:rep(8) } }
      )
    )
  end, ONCE)

  t.it("keeps a result for its waiter although it exceeds the share of its kind [slow]", function()
    local c <close> = start()
    define(c, {})
    for i = 1, 30 do
      finish(c, "small" .. i % 15, PADDING)
    end
    c:run_for(11000)
    t.eq(count_retained(c, "other", { finish(c, "large", PADDING:rep(4)) }), 1)
  end, ONCE)

  t.it("finds the kind that retains the most among many [slow]", function()
    local c <close> = start()
    define(c, {})
    local ids = {}
    for i = 1, 600 do
      ids[i] = finish(c, "small" .. i)
    end
    c:run_for(11000)
    for _ = 1, 40 do
      finish(c, "verbose", PADDING)
    end
    t.eq(count_retained(c, "other", ids), 600)
  end, ONCE)

  t.it("shrinks if other data needs the room [slow]", function()
    local c <close> = start()
    local ids = run(c, "a", "plain", 32)
    for i = 1, 75 do
      t.ok(c:propose("kv", "set", { key = "data/" .. i, value = PADDING }))
    end
    t.eq(count_retained(c, "b", run(c, "b", "plain", 1)), 1)
    t.lt(count_retained(c, "a", ids), 16)
  end, ONCE)

  t.it("stays within the instruction limit with many kinds [long]", function()
    local c <close> = start(64 * MIB)
    local policy = {
      retries = 0,
      retry_ms = 1000,
      backoff = "constant",
      failing_after = 3,
      max_queued = 9,
      details = {
        schedule = "* * * * *",
        tz = "UTC",
        nodes = { "n1", "n2", "n3" },
        text = ("x"):rep(200),
      },
    }
    local function send(command, args)
      args.queue = "other"
      return t.ok(c:propose("mk.jobs", command, args))
    end
    define(c, {})
    local version = send("exchange", { node = "n1", slots = 100, results = {} }).version
    for batch = 1, 18 do
      local wanted, results = {}, {}
      for i = 1, 100 do
        local kind = batch .. "/" .. i
        send("submit", { kind = kind, key = "key", args = i, policy = policy })
        wanted[i] = { class = kind .. "\n", count = 1, lease = 1 }
      end
      local reply = send(
        "exchange",
        { node = "n1", slots = 100, results = {}, version = version, wanted = wanted }
      )
      version = reply.version
      for i, claimed in ipairs(reply.claimed) do
        results[i] = { id = claimed.id, token = version, outcome = i % 2 == 0 and "ok" or "failed" }
      end
      if batch == 18 then
        set_quota(c, MIB)
      end
      send("report", { results = results })
    end
    c:run_for(20000)
    t.eq(t.ok(get_kind(c, "other", "5/1")).kind.finished, 0)
  end, ONCE)

  t.it("releases delayed tasks while it evicts from many large kinds [long]", function()
    local c <close> = start(64 * MIB)
    local policy = { details = {} } -- as large as the record of a cron job
    for i = 1, 50 do
      policy.details["field" .. i] = i
    end
    define(c, {})
    for i = 1, 1600 do
      finish(c, "kind" .. i, nil, policy)
    end
    local due_ms = t.ok(get_kind(c, "other", "kind1")).wall_ms + 15000
    for i = 1, 200 do
      local left_ms = due_ms - t.ok(get_kind(c, "other", "kind1")).wall_ms
      t.ok(c:propose("mk.jobs", "submit", {
        queue = "other",
        kind = "kind" .. i,
        at_ms = i > 100 and due_ms or nil,
        delay_ms = i <= 100 and left_ms or nil,
      }))
    end
    set_quota(c, MIB)
    c:run_for(20000)
    for i = 100, 200, 100 do
      t.eq(t.ok(get_kind(c, "other", "kind" .. i)).kind.delayed, 0)
    end
  end, ONCE)

  for _, when in ipairs { "at the next submission", "in an idle queue" } do
    t.it("follows a lower quota " .. when .. " [slow]", function()
      local c <close> = start(64 * MIB)
      local ids = run(c, "a", "plain", 150)
      set_quota(c, QUOTA_BYTES)
      if when == "in an idle queue" then
        c:run_for(30000)
      else
        run(c, "b", "plain", 1)
      end
      c:run_for(3000)
      t.lt(count_retained(c, "a", ids), 33)
    end, ONCE)
  end
end)

t.describe("a removed kind [slow]", function()
  t.it(
    "is forgotten with its runs after 50 later removals, unless it has work or has returned",
    function()
      local c <close> = start(64 * MIB)
      define(c, { idle = { policy = {} }, busy = { policy = {} }, back = { policy = {} } })
      local ids = { idle = {}, busy = {} }
      for i = 1, 500 do -- This takes several batches.
        local kind = i % 10 == 0 and "idle" or "busy"
        local id = t.ok(
          c:propose("mk.jobs", "submit", { queue = "other", kind = kind, keep = i % 20 == 0 })
        ).id
        table.insert(ids[kind], id)
        if i > 1 then
          t.ok(c:propose("mk.jobs", "cancel", { queue = "other", id = id }))
        end
      end
      define(c, { idle = {}, busy = {}, back = {} })
      define(c, { back = { policy = {} } })
      remove_kinds(c, 49)
      t.eq(count_retained(c, "other", ids.idle), 50)
      remove_kinds(c, 1)
      t.eq(
        { count_retained(c, "other", ids.idle), count_retained(c, "other", ids.busy) },
        { 0, 450 }
      )
      t.err("not_found", get_kind(c, "other", "idle"))
      t.ok(get_kind(c, "other", "back"))
    end,
    ONCE
  )

  t.it("leaves nothing on a node, and can be defined again", function()
    local c <close> = start()
    run(c, "a", "plain", 1)
    t.ok(c:propose("kv", "set", { key = "order", value = "remove" }))
    c:run_for(2000)
    remove_kinds(c, 50)
    t.err("not_found", get_kind(c, "a", "work"))
    for series in pairs(c:node(1):metrics()) do
      t.ok(not series:find 'queue="a"', series)
    end
    t.eq(c:node(1):metrics()['moonkeeper_script_has_record{app="app"}'], 0)
    t.ok(c:propose("kv", "set", { key = "order", value = "define" }))
    c:run_for(2000)
    t.eq(
      t.ok(c:query("mk.jobs", "run", { queue = "a", id = run(c, "a", "plain", 1)[1] })).state,
      "done"
    )
  end, ONCE)

  t.it("leaves the series that it shares with a kind of another queue", function()
    local c <close> = start()
    t.ok(c:propose("kv", "set", { key = "order", value = "remove" }))
    run(c, "b", "plain", 2)
    c:run_for(31000)
    t.eq(
      c:node(1)
        :metrics()['moonkeeper_script_tasks_runs_total{app="app",kind="work",outcome="done"}'],
      2
    )
    t.ok(c:propose("kv", "set", { key = "order", value = "remove both" }))
    c:run_for(3000)
    for series in pairs(c:node(1):metrics()) do
      t.ok(not series:find 'kind="work"', series)
    end
  end, ONCE)

  t.it("returns with its history if its purged app is deployed again", function()
    local c <close> = start()
    local done = run(c, "a", "plain", 1)
    t.ok(c:remove_app "app")
    c:run_for(2000)
    t.ok(c:propose("mk.apps", "remove", { name = "app" }))
    c:run_for(2000)
    t.ok(t.ok(get_kind(c, "a", "work")).kind.is_removed)
    t.ok(c:deploy("app", APP, { trial_ms = 0 }))
    remove_kinds(c, 50)
    t.eq(
      { count_retained(c, "a", done), count_retained(c, "a", run(c, "a", "plain", 1)) },
      { 1, 1 }
    )
  end, ONCE)

  t.it("takes the queue of a purged app with it, but never a failed task", function()
    local c <close> = start()
    local done, failed = run(c, "a", "plain", 1), run(c, "b", "failing", 1)
    t.ok(c:remove_app "app")
    c:run_for(2000)
    remove_kinds(c, 50)
    t.eq(count_retained(c, "a", done), 1) -- A rollback can still restore the app.
    t.ok(c:propose("mk.apps", "remove", { name = "app" }))
    c:run_for(2000)
    remove_kinds(c, 50)
    t.err("not_found", c:query("mk.jobs", "kinds", { queue = "a" }))
    t.eq(count_retained(c, "b", failed), 1)
  end, ONCE)
end)
