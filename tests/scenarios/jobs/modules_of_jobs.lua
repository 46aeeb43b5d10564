-- Unit tests of the modules of cron and backup that decide policy, and of rare transitions of runs.
local machine = require "lib.machine"
local modules = require "lib.modules"
local t = require "moonkeeper.test"

t.requires "sim"

local check = modules.check

check(
  "cron.spans",
  "merges intervals",
  [=[
> list = {} m.add(list, 5, 7) m.add(list, 1, 2) return list
{{from_ms=1 to_ms=2} {from_ms=5 to_ms=7}}
> m.has(list, 5), m.has(list, 7), m.has(list, 8)
false true false
> m.add(list, 2, 6) return list
{{from_ms=1 to_ms=7}}
> for i = 1, 50 do m.add(list, 100 * i, 100 * i + (i == 7 and 90 or 1)) end return #list, list[8], list[9]
50 {from_ms=700 to_ms=801} {from_ms=900 to_ms=901}
]=]
)

check(
  "cron.plan",
  "applies the catch-up policies",
  [=[
> function decide(missed, slots, pause)
>>   local decided = m.decide({ missed = missed, window_ms = 10 }, { slots = slots, after_ms = 0 },
>>     { ms = 100, pause = pause, processed = { { from_ms = 49, to_ms = 50 } } })
>>   for i, slot in ipairs(decided) do
>>     decided[i] = { ("%d-%d"):format(slot.after_ms, slot.slot_ms), slot.action, slot.expires_ms }
>>   end
>>   return decided
>> end
> decide("run_all", { 10, 95 }, { user = "ann" })
{{0-10 skip} {10-95 skip}}
> decide("run_once", { 10, 20, 50, 60 })
{{0-10 miss} {10-20 miss} {50-60 queue}}
> decide("run_once", { 89, 90 })
{{0-89 miss} {89-90 start}}
> decide("run_all", { 10, 95 })
{{0-10 queue} {10-95 queue}}
> decide("skip", { 10, 95, 99 })
{{0-10 miss} {10-95 start 105} {95-99 start 109}}
> m.due(mk.cron.parse "@yearly", 0, 1700000000000, 5)
{after_ms=0 omitted=0 slots={1672531200000}}
> m.due({ next = function(_, ms) return ms + 10 end }, 5, 75, 2)
{after_ms=55 omitted=5 slots={65 75}}
> m.due({ next = function() end }, 0, 1, 5)
{after_ms=0 omitted=0 slots={}}
]=]
)

check(
  "cron.monitor",
  "derives problems from the record of a job",
  [=[
> node.unstable = { job = { is_eligible = function() return true end } }
>> node.unstable.cluster = { median_wall_ms = node.time.wall_ms }
>> function causes(record)
>>   record.counts, record.running, record.queued = {}, 0, record.queued or 0
>>   record.cursor = { schedule = "@daily", processed = {}, considered_ms = 0 }
>>   local kind = { queue = "cron", name = "j", record = record, failing = {},
>>     members = { { online = true } }, is_overdue = function() return false end }
>>   local found = {}
>>   local job = { schedule = "@daily" }
>>   for _, p in pairs(m.examine(kind, job)) do table.insert(found, { p.severity, p.cause }) end
>>   return found
>> end
>> running = { slot = "s", node = "n1" }
> causes { current = running, last = { outcome = "skipped", reason = "paused" } }
{}
> causes { current = {}, queued = 1 }, causes { last = { outcome = "skipped" } }
{} {}
> causes { current = {}, queued = 1, last = { outcome = "skipped" } }
{{warning job j is behind schedule because its next run is waiting for a retry or a free slot}}
> causes { current = running, queued = 1 }
{{warning job j is behind schedule because its run s is still in progress on n1}}
> causes { current = { slot = "s", node = "n1", is_stopping = true }, queued = 1 }
{}
> causes { failure = { outcome = "timeout", node = "n1", error = "slow" } }
{{error job j did not succeed on n1 (timeout): slow}}
> causes { failure = { outcome = "killed", node = "n1", error = "due" } }
{{warning job j did not succeed on n1 (killed): due}}
]=]
)

check(
  "backup.monitor",
  "reports a leader that takes no backups",
  [=[
> m.start("last", mk.cron.parse "* * * * *") return node.check()
{backup={after_ms=5000 cause=the leader n2 is not taking backups remedy=Check that the leader runs this app,
    and see its log}}
> node.answers = { n2 = true } return node.check()
{}
> node.answers, node.keys.last = {}, { at_ms = NOW, file = "f" } return node.check()
{}
> node.keys.last, node.leader_id = nil, false return node.check()
{}
> function node.kv.get() return nil, {} end return node.check()
nil
]=]
)

t.describe("mk.jobs", function()
  -- Returns a machine with the serial kind j, and functions for its commands and queries.
  local function open(overlap, edit)
    local m, jobs = machine("jobs.sm.lua", edit), {}
    local function send(method, name, args)
      args.queue = "q"
      return t.ok(m[method](m, name, args))
    end
    send("propose", "define", {
      limits = { history_bytes = 1 << 20, failed_history_bytes = 1 << 20 },
      kinds = {
        j = {
          policy = {
            overlap = overlap,
            retries = 1,
            retry_ms = 0,
            backoff = "constant",
            history = 9,
            max_queued = 2,
            failing_after = 2,
          },
        },
      },
    })
    function jobs.kind()
      return send("query", "kind", { kind = "j" }).kind
    end
    function jobs.get(slot)
      return send("query", "run", { id = "j/" .. slot })
    end
    function jobs.add(slot)
      send("propose", "advance", {
        kind = "j",
        version = jobs.kind().cursor_version,
        slots = { { slot = tostring(slot), slot_ms = slot, action = "start" } },
      })
      return jobs.get(slot).state
    end
    function jobs.exchange(args)
      args.node, args.slots, args.results = "n1", 1, {}
      return send("propose", "exchange", args)
    end
    -- Returns the token, or nil if nothing was claimed.
    function jobs.claim(version)
      local wanted = { class = send("query", "poll", {}).classes[1].key, count = 1, lease = 7 }
      local reply =
        jobs.exchange { version = version or jobs.exchange({}).version, wanted = { wanted } }
      return reply.claimed and reply.version
    end
    function jobs.report(slot, token, result)
      result.id, result.token = "j/" .. slot, token
      send("propose", "report", { results = { result } })
      local run = jobs.get(slot)
      return { run.ended_ms and run.outcome or run.state, run.attempt, run.failures or 0 }
    end
    function jobs.lose(slot)
      local token = jobs.claim()
      jobs.report(slot, token, { outcome = "interrupted", lost_lease = 7 })
      return token
    end
    return m, jobs
  end

  t.it("keeps its leftovers in the migration from version 4", function()
    -- This stands in for version 4, which had neither holds nor sweeps.
    local m <close>, jobs = open("queue", function(source)
      return source
        :gsub("\n  version = %d+,", "\n  version = 4,")
        :gsub('\n  "holds",\n  "sweeps",', "")
        :gsub("= prune_sweeps%(ctx%)", "= false")
    end)
    jobs.add(1)
    local token = jobs.claim()
    local limits = { history_bytes = 1 << 20, failed_history_bytes = 1 << 20 }
    local kinds = { j = {}, renamed = { policy = jobs.kind().policy } }
    t.ok(m:propose("define", { queue = "q", limits = limits, kinds = kinds }))
    local function find_leftover()
      return t.ok(m:query("kind", { queue = "q", kind = "renamed" })).waits_for
    end
    t.eq(find_leftover(), "j")

    m:load()
    t.gt(t.ok(m:query("mk.status", {})).version, 4)
    t.eq(find_leftover(), "j")
    jobs.report(1, token, { outcome = "ok" })
    t.eq(find_leftover(), nil)
    -- A claim reads the new tables.
    t.ok(m:propose("submit", { queue = "q", kind = "renamed", slot = "now" }))
    t.ok(jobs.claim())
  end)

  t.it("skips a slot beyond max_queued, and rejects an outdated cursor", function()
    local m <close>, jobs = open "queue"
    t.eq({ jobs.add(1), jobs.add(2), jobs.add(3) }, { "queued", "queued", "skipped" })
    m:rejects(
      "conflict",
      "cursor of j has changed",
      "advance",
      { queue = "q", kind = "j", version = 0 }
    )
  end)

  t.it("takes back an unanswered claim, and ignores a delayed one", function()
    local _ <close>, jobs = open "skip"
    jobs.add(1)
    t.ok(jobs.claim(0))
    jobs.exchange { void = 0 }
    t.eq({ jobs.get(1).state, jobs.get(1).attempt }, { "queued", 0 })
    t.eq(jobs.claim(0), nil)
  end)

  t.it("applies a late result to no later attempt", function()
    local _ <close>, jobs = open "skip"
    jobs.add(1)
    local token = jobs.lose(1)
    jobs.claim()
    t.eq(jobs.report(1, token, { outcome = "ok" }), { "running", 2, 1 })
  end)

  -- The expected state, attempts and failures of a run that has a successor, and of the latest run.
  local LATE_RESULTS = {
    { { outcome = "ok" }, { "ok", 2, 1 }, { "ok", 2, 1 } },
    {
      { outcome = "interrupted", is_planned = true },
      { "interrupted", 2, 2 },
      { "interrupted", 2, 2 },
    },
    { { outcome = "unstarted" }, { "interrupted", 2, 2 }, { "interrupted", 2, 2 } },
  }
  for _, case in ipairs(LATE_RESULTS) do
    local result, superseded, latest = table.unpack(case)
    t.it("replaces a loss once, and only with a success: " .. result.outcome, function()
      local _ <close>, jobs = open "skip"
      local tokens = {}
      for slot = 1, 2 do
        jobs.add(slot)
        for _ = 1, 2 do
          tokens[slot] = jobs.lose(slot)
        end
      end
      t.eq(jobs.report(1, tokens[1], result), superseded)
      t.eq({ jobs.kind().last.slot_ms, jobs.kind().failure.id }, { 2, "j/2" })
      t.eq(jobs.report(2, tokens[2] + 1, result), { "interrupted", 2, 2 })
      for _ = 1, 2 do
        t.eq(jobs.report(2, tokens[2], result), latest)
      end
    end)
  end
end)
