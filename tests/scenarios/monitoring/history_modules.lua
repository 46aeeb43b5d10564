-- Unit tests of the journal and the timeline. event_history.lua tests the history in a cluster.
local Journal = require "moonkeeper.apps.history.journal"
local fakes = require "lib.fakes"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"
local timeline = require "moonkeeper.apps.history.timeline"
local transcript = require "lib.transcript"

t.requires "sim"

local function record(id, time_ms, fields)
  local result = { id = id, time_ms = time_ms, source = "script", count = 1, node = "n1" }
  for name, value in pairs(fields or {}) do
    result[name] = value
  end
  return result
end

local function ids(records)
  local list = {}
  for i, item in ipairs(records) do
    list[i] = item.id
  end
  return table.concat(list, " ")
end

t.describe("a journal", function()
  t.it("prefers the higher count, then the earlier time, then the lower node", function()
    local journal = Journal.new()
    for i, case in ipairs {
      { true, 5 },
      { false, 5 },
      { false, 6 },
      { true, 4, { node = "n2" } },
      { true, 4 },
      { false, 4, { node = "n3" } },
      { true, 9, { count = 2 } },
      { false, 1 },
    } do
      t.eq(journal:add(record("a", case[2], case[3])), case[1], "record " .. i)
    end
    t.ok(journal:add(record("b", 1)))
    t.eq({ ids(journal:list()), ids(journal:list(4)), journal.revision }, { "a b", "b", 5 })
    t.eq(
      journal:find_latest(record("c", 1), function()
        return true
      end).id,
      "a"
    )
  end)

  t.it(
    "evicts the records of a noisy subject first, but keeps the leader's terms consecutive",
    function()
      for source, is_kept in pairs { script = true, leader = false } do
        local journal, message = Journal.new(), ("m"):rep(4000)
        journal:add(record("quiet", 0, { source = source, subject = "quiet" }))
        for i = 1, 60 do
          journal:add(record("r" .. i, i, { source = source, message = message }))
        end
        t.eq(
          { journal:get "quiet" ~= nil, journal:get "r60" ~= nil, journal:get "r1" },
          { is_kept, true }
        )
      end
    end
  )

  t.it("evicts from the subject with the most records, and then by name", function()
    local journal, message = Journal.new(), ("m"):rep(1500)
    for i = 1, 40 do
      for _, subject in ipairs { "c", "b", "a" } do
        journal:add(record(subject .. i, i, { subject = subject, message = message }))
      end
    end
    journal:add(record("c41", 41, { subject = "c", message = message }))
    local evicted = {}
    for i = 1, 8 do
      journal:add(record("other" .. i, 50, { subject = "other", message = message }))
      for _, id in ipairs { "a1", "b1", "c1", "c2" } do
        if not journal:get(id) and not evicted[id] then
          evicted[id] = true
          evicted[#evicted + 1] = id
        end
      end
    end
    t.eq(table.concat(evicted, " "), "c1 a1 b1 c2")
  end)

  t.it("does not compare each new record with all others when it is full", function()
    local journal, message = Journal.new(), ("m"):rep(1000)
    local is_before, comparisons = Journal.is_before, 0
    mk.task.defer(function()
      Journal.is_before = is_before
    end)
    function Journal.is_before(a, b)
      comparisons = comparisons + 1
      return is_before(a, b)
    end
    for i = 1, 300 do
      journal:add(record("r" .. i, i, { subject = "item" .. i, message = message }))
    end
    t.eq(journal:get "r1", nil)
    t.le(comparisons, 600)
  end)

  t.it("evicts the oldest record of the largest stream", function()
    local journal = Journal.new()
    for i, app in ipairs { "quiet", "x", "y", "y", "x", "z" } do
      journal:add(record(app .. i, 10 - i, { app = app, message = ("m"):rep(38000) }))
    end
    t.eq(ids(journal:list()), "quiet1 x2 y3 y4 z6")
    journal:add(record("z6", 1, { app = "other", count = 2 }))
    t.eq({ journal.streams["script/z"], journal.bytes // 38000 }, { nil, 4 })
  end)
end)

t.describe("a timeline", function()
  local function leader(kind, term, node, time_ms, fields)
    local result = record(kind .. term, time_ms, fields)
    result.source, result.kind, result.term, result.subject, result.node =
      "leader", kind, term, node, "n9"
    return result
  end

  t.it("explains each change of leader", function()
    local out = transcript.new()
    for _, event in
      ipairs(timeline.build {
        leader("leader_elected", 1, "n1", 100),
        leader("leader_lost", 1, "n1", 110, { reason = "r", cause = "disk" }),
        leader("leader_lost", 1, "n1", 120, { cause = "crash" }),
        leader("leader_elected", 2, "n2", 200),
        leader("leader_lost", 2, "n2", 210, { cause = "crash" }),
        leader("leader_elected", 3, "n3", 6000),
        leader("first_term", 1, "n3", 1),
        leader("first_term", 3, "n3", 2, { stopped = true }),
        leader("first_term", 2, "n3", 3),
        leader("leader_elected", 4, "n4", 6100),
        leader("first_term", 5, "n4", 4),
        leader("leader_elected", 5, "n5", 6200),
        leader("leader_elected", 6, "n6", 6150),
        leader("leader_lost", 6, "n6", 6300),
        leader("leader_lost", 6, "n6", 6400, { reason = "r", cause = "pause" }),
        leader("leader_lost", 7, "n7", 6500),
      })
    do
      out:add(
        event.time_ms,
        event.nodes,
        event.severity,
        event.previous,
        event.node or event.reason or event.message
      )
    end
    out:expect [[
100 {n1} nil nil n1 became leader in term 1
200 {n2} warning n1 n2 became leader in term 2 after n1 had a full, stalled or failed disk (cause: disk)
210 {n2} warning nil the leader n2 crashed (cause: crash)
6000 {n3} warning n2 n3 became leader in term 3 after n2 crashed (cause: crash)
6100 {n4} info n3 n4 became leader in term 4 after n3 gave up leadership (cause: transfer)
6150 {n6} warning n5 n6 became leader in term 6 after n5 was lost for an unknown reason (cause: unknown)
6200 {n5} warning n4 n5 became leader in term 5 after n4 crashed (cause: crash)
6400 {n6} warning nil the leader n6 was paused (cause: pause)
]]
  end)

  t.it("merges the reports of one problem by different nodes", function()
    local function problem(id, node, time_ms, fields)
      local result = record(id, time_ms, fields)
      result.source, result.node, result.code, result.subject = "health", node, "code", ""
      return result
    end
    local events = timeline.build {
      problem("a", "n3", 100000),
      problem("b", "n1", 100001),
      problem("c", "n2", 129000),
      problem("same-node", "n2", 129001),
      problem("late", "n1", 160002),
      problem("kind", "n2", 160003, { kind = "k" }),
      problem("count", "n3", 160004, { kind = "k", count = 2 }),
      problem("severity", "n1", 160005, { kind = "k", count = 2, severity = "error" }),
    }
    t.eq(ids(events), "a same-node late kind count severity")
    t.eq({ events[1].nodes, events[1].merged_ids }, { { "n1", "n2", "n3" }, { "b", "c" } })
    local resolved = { kind = "problem_resolved" }
    events =
      timeline.build { problem("a", "n3", 1000, resolved), problem("b", "n1", 20000, resolved) }
    t.eq({ #events, events[1].time_ms }, { 1, 20000 }, "a problem ends with its last resolution")
  end)

  t.it("keeps the newest events that fit in one message", function()
    local records = {}
    for i = 1, 3 do
      records[i] = record("e" .. i, i, { message = ("m"):rep(100000) })
    end
    t.eq(ids(timeline.build(records)), "e2 e3")
  end)
end)

t.it("a reader sees an event again only if it recurs or gains a cause", function()
  local is_new = require "moonkeeper.cli.events.changes"()
  for i, case in ipairs {
    { true, "a", 2 },
    { false, "a", 1 },
    { false, "a", 2, "unknown" },
    { true, "a", 2, "crash" },
    { false, "a", 2, "crash" },
    { true, "a", 3, "crash" },
    { false, "b", 3, nil, { "a" } },
    { false, "b", 3 },
  } do
    t.eq(
      is_new { id = case[2], count = case[3], cause = case[4], merged_ids = case[5] },
      case[1],
      "event " .. i
    )
  end
end)

t.it("deployment events are derived from successive lists", function()
  local out, core = transcript.new(), fakes.extend("moonkeeper.core", {})
  local one, two =
    { id = 10, version = 1, state = "accepted" },
    { id = 20, version = 2, state = "accepted", user = "ann" }
  local three = { id = 30, version = 3, state = "failed", failure = "broken", wall_ms = 5 }
  function core.request()
    return { versions = { one, two, three } }
  end
  function core.is_leader()
    return true
  end
  local observe = fakes.require("moonkeeper.apps.history.deployments", {
    ["moonkeeper.core"] = core,
    ["moonkeeper.apps.history.store"] = {
      record = function(fields)
        out:add(fields)
      end,
    },
  })
  for _, app in ipairs {
    { current = one },
    { current = one, candidate = two },
    { current = one, candidate = two },
    { current = two, candidate = three },
    { current = two },
    { current = one },
    false,
    { candidate = one },
    false,
    {},
    false,
  } do
    observe { app = app or nil }
  end
  out:expect [[
{app=app id=deploy_started/20 kind=deploy_started message=the rollout of version 2 of app was started by ann
    source=deployment}
{app=app id=deploy_succeeded/20 kind=deploy_succeeded message=version 2 of app passed its trial
    source=deployment}
{app=app id=deploy_started/30 kind=deploy_started message=the rollout of version 3 of app was started
    source=deployment time_ms=5}
{app=app id=deploy_failed/30 kind=deploy_failed message=version 3 of app was rolled back: broken
    severity=error source=deployment}
{app=app kind=rollback message=app was switched from version 2 to version 1 source=deployment subject=1}
{app=app id=app_removed/10 kind=app_removed message=app was removed source=deployment}
{app=app id=deploy_started/10 kind=deploy_started message=the rollout of version 1 of app was started
    source=deployment}
{app=app id=app_removed/10 kind=app_removed message=app was removed source=deployment}
]]
end)

t.describe("the store", function()
  -- Returns the started store of n1 and a fake core, which has the members n1 and n2.
  local function start_store(file)
    local core = fakes.extend("moonkeeper.core", {
      fs = {},
      sent = {},
      file = file,
      spawn_work = mk.task.spawn,
      spawn_shared = mk.task.spawn,
      writes = 0,
    })
    function core.info()
      return { id = "n1" }
    end
    function core.members()
      return { { id = "n1", is_self = true }, not core.is_alone and { id = "n2" } or nil }
    end
    function core.handle(_, fn)
      core.receive = fn
    end
    function core.log(_, message)
      core.logged = message
    end
    function core.fs.read()
      return core.file, { code = "not_found" }
    end
    function core.fs.write(_, data)
      core.writes = core.writes + 1
      if core.is_failing then
        return nil, "disk full"
      end
      core.file = data
      return true
    end
    function core.cluster_call(id, _, message)
      table.insert(core.sent, id .. ":" .. ids(message.records))
      return not core.is_failing
    end
    local host = {
      INSPECT_PREFIX = "",
      set_problem = function(_, _, cause)
        core.problem = cause
      end,
    }
    local modules = { ["moonkeeper.core"] = core, ["moonkeeper.apps.host"] = host }
    modules["moonkeeper.util.find_member"] = fakes.require("moonkeeper.util.find_member", modules)
    local store = fakes.require("moonkeeper.apps.history.store", modules)
    fakes.start(store.start)
    store.wait_loaded()
    return store, core
  end

  local function add(store, id)
    store.record { id = id, source = "script", message = "" }
  end

  t.it("batches changes, and retries writes and messages that fail", function()
    local store, core = start_store()
    add(store, "a")
    mk.task.sleep(20)
    add(store, "b")
    mk.task.sleep(3000)
    add(store, "a")
    store.share()
    mk.task.sleep(3000)
    t.eq({ core.sent, core.writes, core.logged }, { { "n2:a b" }, 1 })
    core.is_failing = true
    add(store, "c")
    mk.task.sleep(4000)
    t.eq({ core.sent, core.writes }, { { "n2:a b", "n2:c" }, 2 })
    t.eq(core.problem, "cannot save the event history: disk full")
    core.is_failing = false
    mk.task.sleep(9000)
    t.eq({ core.sent, core.writes, core.problem }, { { "n2:a b", "n2:c", "n2:c" }, 3 })
    core.is_alone, core.sent = true, {}
    add(store, "d")
    store.flush()
    t.eq({ core.sent, ids(start_store(core.file).journal:list()) }, { {}, "a b c d" })
  end)

  t.it("sends all records again to a member that has restarted", function()
    local store, core = start_store()
    for _, message in ipairs {
      { "one", { record("a", 1) } },
      { "one", { record("a", 1) } },
      { "one", { record("b", 1), record("a", 1) } },
      { "two", {} },
    } do
      t.ok(fakes.start(core.receive, { incarnation = message[1], records = message[2] }, "n2"))
      mk.task.sleep(6000)
    end
    add(store, "c")
    store.flush()
    t.eq({ core.sent, core.writes }, { { "n2:a", "n2:b", "n2:a b", "n2:c" }, 3 })
  end)

  t.it("replaces a file in an unknown format", function()
    local store, core = start_store(mk.msgpack.encode { format = 2, records = { record("a", 1) } })
    t.eq(
      { ids(store.journal:list()), core.logged },
      { "", "cannot read the event history; replacing it" }
    )
  end)

  t.it("merges an event that recurs more than three times", function()
    local store = start_store()
    for minute, fields in ipairs {
      {},
      {},
      {},
      {},
      {},
      {},
      { subject = "s" },
      { kind = "k" },
      { code = "c" },
      { severity = "error" },
      { time_ms = 22 * 60000 },
    } do
      fields.source, fields.message, fields.time_ms = "script", "", fields.time_ms or minute * 60000
      store.record(fields)
    end
    local counts = {}
    for i, stored in ipairs(store.journal:list()) do
      counts[i] = stored.count .. "/" .. (stored.first_ms or "-")
    end
    t.eq(table.concat(counts, " "), "1/- 1/- 1/- 3/240000 1/- 1/- 1/- 1/- 1/-")
  end)
end)
