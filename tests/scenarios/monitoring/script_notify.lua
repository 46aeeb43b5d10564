-- The bundled notify script retries the delivery of each cluster event until the receiver accepts
-- it.
local t = require "moonkeeper.test"
local notices = require "lib.notices"

local QUICK = { retry_ms = 50, retry_max_ms = 200, timeout_ms = 500, window_ms = 1 }

local function config(changes)
  local o = {}
  for name, value in pairs(QUICK) do
    o[name] = value
  end
  for name, value in pairs(changes or {}) do
    o[name] = value
  end
  return o
end

local function find(c, id)
  for _, notice in ipairs(notices.received(c)) do
    if notice.id == id then
      return notice
    end
  end
end

local function wait_for(c, id)
  return c:run_until(function()
    return find(c, id)
  end, 10000, id)
end

t.describe("an election", function()
  t.it("is reported once across leader changes [slow]", function(mode)
    local c <close> = notices.cluster(mode, config { events = { "leader_elected" } })
    c:http_server(notices.URL, { latency_ms = { 1, 20 } })
    c:start()
    for round = 1, 3 do
      local leader = c:wait_leader(10000)
      local notice = wait_for(c, "leader_elected-" .. leader:term())
      t.eq(notice.details.leader_id, tostring(leader))
      t.eq(
        notice.text,
        ("[%s] %s elected leader in term %d"):format(notice.cluster, leader, leader:term())
      )
      c:crash(leader.id)
      c:wait_leader(10000)
      if round < 3 then
        c:restart(leader.id)
      end
    end
    notices.check(c, 50)
    local seen = {}
    for _, notice in ipairs(notices.received(c)) do
      local is_new = not seen[notice.id] or mode == "real" or notice.token > seen[notice.id]
      t.ok(is_new, "duplicate notification: " .. notice.id)
      seen[notice.id] = notice.token
    end
  end, { modes = { "sim", "real" }, seeds = 10 })

  t.it("is reported by the next leader if the receiver was down [slow]", function(mode)
    local c <close> = notices.cluster(mode, config { events = { "leader_elected" } })
    c:http_server(notices.URL, { down = true })
    c:start()
    local old = c:wait_leader()
    local id = "leader_elected-" .. old:term()
    c:run_until(function()
      return notices.logged(c)[id]
    end, 10000, "the event is committed")
    c:crash(old.id)
    local new = c:wait_leader(10000)
    c:http_server(notices.URL, { status = { 500, 503, 200 } })
    wait_for(c, id)
    wait_for(c, "leader_elected-" .. new:term())
    notices.check(c, 50)
  end, { modes = { "sim", "real" }, seeds = 10 })

  t.it("is not resent when it was accepted during a reload with a full disk", function(mode)
    local c <close> = notices.cluster(mode, config { events = { "leader_elected" } }, {
      n = 1,
      limits = { segment_bytes = 256 * 1024 }, -- fills up quickly
      script = "tests/scenarios/scripts/slow_notify.lua",
    })
    c:http_server(notices.URL, { latency_ms = { 400, 400 } })
    c:start()
    local node = c:wait_leader()
    wait_for(c, "leader_elected-" .. node:term())
    c:disk(1, "full")
    c:run_until(function()
      node:propose("kv", "set", { key = "k", value = ("x"):rep(20000) }, { timeout_ms = 10 })
      return node:status().disk.full
    end, 300, "the disk is full")
    t.eq(t.ok(c:reload(1, { force = true }))[1].outcome, "reloaded")
    c:disk(1, "ok")
    c:run_for(5000)
    t.eq(#notices.received(c), 1)
    notices.check(c, 50)
  end, { modes = { "sim" }, seeds = 3 })
end)

t.describe("a notification accepted just before the lease expires", function()
  t.it("is not resent when the same leader regains its lease [slow]", function(mode)
    local c <close> = notices.cluster(
      mode,
      config { events = { "member_added" } },
      { spares = 1, election_ms = { 3000, 6000 } }
    )
    c:http_server(notices.URL, { latency_ms = 20 })
    c:start()
    local leader = c:wait_leader(20000)
    local term = leader:term()
    t.ok(c:add(4, { voter = false }))
    c:run_until(function()
      return #notices.received(c) == 1
    end, 10000, "the first notification")
    c:isolate(leader.id) -- The response arrives, but the delivery record cannot be committed.
    -- The lease expires early to allow for drift; no election starts before 2950 ms.
    c:run_for(2850)
    for id = 1, 3 do
      if id ~= leader.id then
        c:disk(id, "slow", { ms = 200 })
      end
    end
    c:heal() -- The lease is renewed well before the entry is durable on the followers.
    c:run_for(1000)
    notices.check(c, 60)
    notices.check_no_resend(c)
    t.eq(#notices.received(c), 1)
    t.eq(c:wait_leader():term(), term, "the term is unchanged")
  end, { modes = { "sim" }, seeds = 5 })
end)

t.describe("a leader that loses its quorum", function()
  t.it("reports the loss immediately and only once [slow]", function(mode)
    local c <close> =
      notices.cluster(mode, config { events = { "quorum_lost", "quorum_regained" } })
    c:http_server(notices.URL)
    c:start()
    local leader = c:wait_leader()
    c:isolate(leader.id)
    c:run_until(function()
      return #notices.received(c) == 1
    end, 10000, "quorum_lost is sent")
    t.eq(notices.received(c)[1].event, "quorum_lost")
    t.eq(notices.received(c)[1].node, leader.id)
    c:heal()
    c:run_until(function()
      return #notices.received(c) == 2
    end, 10000, "quorum_regained is sent")
    t.eq(notices.received(c)[2].event, "quorum_regained")
    notices.check(c, 50)
  end, { modes = { "sim", "real" }, seeds = 5 })

  t.it("reports nothing again when the app or the node restarts [slow]", function(mode)
    local c <close> =
      notices.cluster(mode, config { events = { "quorum_lost", "quorum_regained" } })
    c:http_server(notices.URL)
    c:start()
    local id = c:wait_leader().id
    c:isolate(id)
    c:run_until(function()
      return #notices.received(c) == 1
    end, 10000, "quorum_lost is sent")
    t.eq(t.ok(c:reload(id, { force = true }))[1].outcome, "reloaded")
    c:run_for(1000)
    c:crash(id)
    c:restart(id)
    c:run_for(8000)
    t.eq(#notices.received(c), 1)
  end, { modes = { "sim" } })

  t.it("is reported by the surviving node if a majority crashes [slow]", function(mode)
    local c <close> =
      notices.cluster(mode, config { events = { "quorum_lost", "quorum_regained" } })
    c:http_server(notices.URL)
    c:start()
    local leader = c:wait_leader()
    for id = 1, 3 do
      c:run_until(function()
        return c:node(id):leader()
      end, 10000, "all nodes know the leader")
    end
    local other, survivor = leader.id % 3 + 1, (leader.id + 1) % 3 + 1
    c:crash(other)
    c:crash(leader.id)
    c:run_until(function()
      return #notices.received(c) >= 1
    end, 10000, "quorum_lost is sent")
    local notice = notices.received(c)[1]
    t.eq(notice.event, "quorum_lost")
    t.eq(notice.node, survivor)
    t.eq(notice.details, { reachable = 1, needed = 2 })
    c:restart(other)
    c:run_until(function()
      return #notices.received(c) >= 2
    end, 10000, "quorum_regained is sent")
    t.eq(notices.received(c)[2].event, "quorum_regained")
    notices.check(c, 50)
  end, { modes = { "sim", "real" }, seeds = 5 })

  t.it("reports the loss even while an earlier event cannot commit [slow]", function(mode)
    local c <close> = notices.cluster(mode, config { events = { "leader_elected", "quorum_lost" } })
    c:http_server(notices.URL)
    c:start()
    local leader = c:wait_leader()
    c:isolate(leader.id) -- The election event is not committed yet.
    c:run_until(function()
      for _, notice in ipairs(notices.received(c)) do
        if notice.event == "quorum_lost" and notice.node == leader.id then
          return true
        end
      end
    end, 10000, "the isolated leader sends quorum_lost")
    c:heal()
    notices.check(c, 50)
  end, { modes = { "sim" }, seeds = 5 })

  t.it("retries the notification until it is accepted [slow]", function(mode)
    local c <close> = notices.cluster(mode, config { events = { "quorum_lost" } })
    c:http_server(notices.URL, { status = { 500, 503, 200 } })
    c:start()
    local leader = c:wait_leader()
    for id = 1, 3 do
      if id ~= leader.id then
        c:crash(id)
      end
    end
    c:run_until(function()
      return #notices.received(c) == 3
    end, 10000, "retries without a quorum")
    c:run_for(2000)
    t.eq(#notices.received(c), 3)
    t.eq(notices.received(c)[3].status, 200)
    for id = 1, 3 do
      if id ~= leader.id then
        c:restart(id)
      end
    end
    c:wait_leader(10000)
    notices.check(c, 50)
    t.eq(#notices.received(c), 3, "the notification is not resent")
  end, { modes = { "sim" }, seeds = 5 })
end)

t.it("a start is not reported as a regained quorum", function(mode)
  local c <close> = notices.cluster(mode, config { events = { "quorum_regained" } })
  c:http_server(notices.URL)
  c:start()
  c:wait_leader()
  c:run_for(1000)
  t.eq(notices.received(c), {})
end, { modes = { "sim" } })

t.describe("membership changes", function()
  t.it("are reported in order [slow]", function(mode)
    local events = { "member_added", "member_promoted", "member_removed" }
    local c <close> = notices.cluster(mode, config { events = events }, { spares = 1 })
    c:http_server(notices.URL)
    c:start()
    c:wait_leader()
    t.ok(c:add(4))
    t.ok(c:remove(4))
    c:run_until(function()
      return #notices.received(c) >= 3
    end, 10000, "three events")
    notices.check(c, 50)
    local texts = {}
    for i, notice in ipairs(notices.received(c)) do
      texts[i] = notice.text:match "^%b[] (.*)"
    end
    t.eq(
      texts,
      { "n4 was added", "n4 was promoted to voter", "n4 was removed, which ends its quorum alarms" }
    )
  end, { modes = { "sim", "real" }, seeds = 5 })
end)

t.describe("a burst of events", function()
  t.it("is rate limited, and the excess events are summarized [slow]", function()
    local c <close> = notices.cluster(
      "sim",
      config { rate_limit = 3, window_ms = 40000, events = { "leader_elected" } }
    )
    c:http_server(notices.URL)
    c:start()
    local elections = {}
    for _ = 1, 12 do
      local leader = c:wait_leader(10000)
      elections["leader_elected-" .. leader:term()] = true
      c:run_for(300 + math.random(1200)) -- Let the event commit.
      c:crash(leader.id)
      c:wait_leader(10000)
      c:restart(leader.id)
    end
    c:run_for(120000)
    notices.check(c, 50)
    local at, named = {}, {}
    for _, notice in ipairs(notices.received(c)) do
      at[#at + 1] = notice.at_ms
      named[notice.id] = true
      for _, event in ipairs(notice.events or {}) do
        named[event.id] = true
      end
    end
    -- The clocks are up to 10 s apart.
    for i = 4, #at do
      t.gt(at[i] - at[i - 3], 29000, "three per window")
    end
    for id in pairs(elections) do
      t.ok(named[id], id .. " is sent or summarized")
    end
    t.lt(#at, 10)
  end, { modes = { "sim" }, seeds = 5, timeout_ms = 300000 })
end)

t.describe("a rejected notification", function()
  local T, YEAR = 1700000000000, 365 * 24 * 3600 * 1000

  local function start_with_failing_receiver(give_up_ms)
    local c = notices.cluster(
      "sim",
      config {
        give_up_ms = give_up_ms,
        events = { "leader_elected" },
        retry_ms = 100,
        retry_max_ms = 1000,
      }
    )
    c:http_server(notices.URL, { status = 503 })
    c:set_wall(nil, T)
    c:start()
    local leader = c:wait_leader()
    c:run_until(function()
      return #notices.received(c) > 0
    end, 10000, "the first notification")
    return c, leader, notices.received(c)[1].id
  end

  t.it("is abandoned after give_up_ms [slow]", function()
    local c <close>, _, id = start_with_failing_receiver(10000)
    c:run_for(8000)
    t.eq(notices.logged(c)[id].state, "pending")
    c:run_for(5000)
    t.eq(notices.logged(c)[id].state, "given_up")
  end, { modes = { "sim" } })

  t.it("is not abandoned because of a clock step [slow]", function()
    local c <close>, leader, id = start_with_failing_receiver(20000)
    c:set_wall(nil, T + YEAR)
    c:run_for(5000)
    c:crash(leader.id) -- The next leader loads the event after the clock change.
    c:wait_leader(10000)
    c:run_for(5000)
    t.eq(notices.logged(c)[id].state, "pending")
    c:http_server(notices.URL)
    c:run_until(function()
      return notices.logged(c)[id].state == "accepted"
    end, 10000, "acceptance")
  end, { modes = { "sim" }, seeds = 3 })
end)

t.describe("a webhook", function()
  local function start(settings, limits)
    settings.events = { "member_added" }
    local c = notices.cluster("sim", config(settings), { n = 1, limits = limits })
    c:http_server(notices.URL, { status = 200 })
    c:start()
    c:wait_leader()
    return c
  end

  -- Records events, and lets the receiver answer them with this status.
  local function add(c, status, ids)
    c:http_server(notices.URL, { status = status })
    for _, id in ipairs(ids) do
      local event = { id = id, event = "member_added", text = id, term = 1, state = "pending" }
      event.details, event.observed_ms = { cause = id }, 1800000000000
      t.ok(c:propose("kv", "set", { key = notices.PREFIX .. id, value = event }))
    end
    c:run_for(2000)
  end

  -- Reloads notify, and returns the IDs that the receiver then answers with this status.
  local function reload(c, status)
    c:http_server(notices.URL, { status = status })
    local before = #notices.received(c)
    t.ok(c:reload(1, { force = true }))
    c:run_for(3000)
    local ids = {}
    for i, notice in ipairs(notices.received(c)) do
      if i > before then
        table.insert(ids, notice.id)
      end
    end
    return ids
  end

  t.it("gets the events that it has rejected since the last accepted one again", function()
    local c <close> = start {}
    add(c, 400, { "old" })
    add(c, 200, { "accepted" })
    add(c, 400, { "z", "y" })
    t.eq(reload(c, 400), { "z", "y" })
    -- The event w is older than the rejection of x, and is still pending at the reload.
    add(c, 503, { "x", "w" })
    c:http_server(notices.URL, function(_, request)
      return { status = request.headers["idempotency-key"] == "x" and 400 or 503 }
    end)
    c:run_for(2000)
    c:crash(1)
    c:http_server(notices.URL, { status = 200 })
    local before = #notices.received(c)
    c:restart(1)
    wait_for(c, "z")
    c:run_for(2000)
    local received = notices.received(c)
    t.eq(#received, before + 4)
    for i, id in ipairs { "z", "y", "x", "w" } do
      t.eq(received[before + i].id, id)
    end
    t.eq(reload(c, 200), {})
    local dead = t.ok(c:query("kv", "list", { prefix = "notify/dead/" })).items
    t.eq({ #dead, dead[1].key }, { 1, "notify/dead/old" })
  end, { modes = { "sim" } })

  t.it("gets no rejected event after a later one whose acceptance is not recorded yet", function()
    local c <close> = start({}, { segment_bytes = 256 * 1024 }) -- The disk fills up quickly.
    local node = c:node(1)
    add(c, 400, { "problem" })
    add(c, 503, { "resolution" })
    c:http_server(notices.URL, function()
      c:disk(1, "full")
      c:run_until(function()
        node:propose("kv", "set", { key = "k", value = ("x"):rep(20000) }, { timeout_ms = 10 })
        return node:status().disk.full
      end, 300, "the disk is full")
    end)
    c:run_for(1000)
    t.eq(reload(c, 200), {})
    c:disk(1, "ok")
    c:run_for(5000)
    local received = notices.received(c)
    t.eq({ received[#received].id, received[#received].status }, { "resolution", 200 })
    t.eq(notices.logged(c).resolution.state, "accepted")
  end, { modes = { "sim" } })

  t.it("gets more rejected events than one command can change in order", function()
    local c <close> = start { rate_limit = 100 }
    local ids = {}
    for i = 1, 70 do
      ids[i] = "e" .. 100 - i
    end
    add(c, 400, ids)
    t.eq(reload(c, 200), ids)
  end, { modes = { "sim" } })

  t.it("gets a text without markup, and raw details", function()
    local c <close> = start {}
    add(c, 200, { "<!channel>&" })
    local notice = notices.received(c)[1]
    t.match(notice.text, "%] &lt;!channel&gt;&amp;$")
    t.eq(notice.details.cause, "<!channel>&")
  end, { modes = { "sim" } })

  t.it("gets a configured header in place of a default one in another case", function()
    local c <close> = start { headers = { ["Content-Type"] = "text/plain" } }
    add(c, 200, { "a" })
    t.eq(c:http_requests(notices.URL)[1].headers["content-type"], "text/plain")
  end, { modes = { "sim" } })

  t.it("with a URL that a deployment refuses does not stop a running app", function()
    local c <close> =
      t.cluster { n = 1, scripts = { "bundled:notify" }, config = { url = "http://a:b@c/" } }
    c:start()
    t.eq(c:wait_leader():status().apps[1].state, "running")
  end, { modes = { "sim" } })
end)

t.describe("a malformed event record", function()
  t.it("does not block other notifications [slow]", function()
    local c <close> = notices.cluster("sim", config { events = { "leader_elected" } })
    c:http_server(notices.URL)
    c:start()
    c:wait_leader()
    t.ok(c:propose("kv", "set", { key = "notify/events/odd", value = 7 }))
    t.ok(c:propose("kv", "set", { key = "notify/events/pending", value = { state = "pending" } }))
    local before = #notices.received(c)
    c:crash(c:wait_leader().id)
    c:wait_leader(10000)
    c:run_until(function()
      return #notices.received(c) > before
    end, 10000, "a new notification")
  end, { modes = { "sim" }, seeds = 2 })
end)

t.describe("a new leader whose clock is behind", function()
  t.it("waits at most one rate limit window [slow]", function()
    local c <close> = notices.cluster(
      "sim",
      config { rate_limit = 1, window_ms = 5000, events = { "leader_elected" } }
    )
    c:http_server(notices.URL)
    c:set_wall(nil, 1700000000000)
    c:start()
    local leader = c:wait_leader()
    c:run_until(function()
      return #notices.received(c) == 1
    end, 10000, "the first notification")
    for id = 1, 3 do
      if id ~= leader.id then
        c:set_wall(id, 1700000000000 - 3600000)
      end
    end
    c:crash(leader.id)
    c:wait_leader(10000)
    c:run_until(function()
      return #notices.received(c) == 2
    end, 8000, "the second notification")
  end, { modes = { "sim" }, seeds = 3 })
end)

t.describe("a notification command", function()
  t.it("is retried until it succeeds [slow]", function()
    local c <close> = notices.cluster(
      "sim",
      config { argv = { "tell", "the-team" }, events = { "leader_elected" } }
    )
    c:program("tell", { run_ms = 10, code = 1, stderr = "nobody there" })
    c:start()
    c:wait_leader()
    c:run_until(function()
      return #c:programs "tell" >= 3
    end, 10000, "two retries")
    c:program("tell", { run_ms = 10 })
    c:run_until(function()
      for _, value in pairs(notices.logged(c)) do
        if value.state ~= "accepted" then
          return false
        end
      end
      return true
    end, 10000, "acceptance")
    local count = #c:programs "tell"
    c:run_for(5000)
    t.eq(#c:programs "tell", count)
    t.eq(c:programs("tell")[1].arguments, "the-team")
  end, { modes = { "sim" }, seeds = 3 })
end)

t.describe("the event history", function()
  t.it("is bounded, and trimmed events are not resent [slow]", function()
    local c <close> = notices.cluster(
      "sim",
      config { keep = 10, events = { "term_change", "member_added" } },
      { n = 1, spares = 1 }
    )
    c:http_server(notices.URL, { latency_ms = 0 })
    c:start()
    c:wait_leader()
    t.ok(c:add(2, { voter = false }))
    for _ = 1, 26 do
      c:node(1):campaign()
      c:crash(1)
      c:restart(1)
      c:wait_leader()
      c:run_for(60)
    end
    wait_for(c, "term_change-" .. c:wait_leader():term())
    notices.check(c, 50)
    local count, times = 0, {}
    for _ in pairs(notices.logged(c)) do
      count = count + 1
    end
    t.le(count, 22)
    for _, notice in ipairs(notices.received(c)) do
      times[notice.id] = (times[notice.id] or 0) + 1
      if notice.event == "member_added" then
        t.eq(times[notice.id], 1)
      end
    end
  end, { modes = { "sim" }, timeout_ms = 600000 })
end)

t.describe("invalid settings", function()
  t.it("produce a specific error and leave the node running [slow]", function()
    for message, settings in pairs {
      ["exactly one of url %(a webhook%) and argv"] = { url = "http://a/", argv = { "b" } },
      ["did you mean 'retry_ms'"] = { url = "http://a/", retry_m = 1 },
      ["config: url: must begin with http:// or https:// followed by a host"] = {
        url = "chat.example/hook",
      },
      ["config: headers: invalid header name"] = {
        url = "http://a/",
        headers = { ["a b"] = "c" },
      },
      ["config: keep must be at least rate_limit"] = { url = "http://a/", keep = 9 },
      ["config: events%[1%] must be one of"] = { url = "http://a/", events = { "leader" } },
    } do
      local c <close> = t.cluster {
        n = 1,
        scripts = { { name = "notify", script = "bundled:notify", config = settings } },
      }
      c:allow_errors "config"
      c:start()
      c:wait_leader()
      t.ok(c:propose("kv", "set", { key = "x", value = 1 }))
      t.match(c:events({ name = "error" })[1].message, message)
    end
  end, { modes = { "sim" } })
end)

t.describe("Retry-After", function()
  local function gaps(c)
    local list, received = {}, notices.received(c)
    for i = 2, #received do
      list[i - 1] = (received[i].at_ms - received[i - 1].at_ms) / 1000
    end
    return list
  end

  t.it("is honored across leader changes [slow]", function(mode)
    local c <close> = notices.cluster(mode, config { events = { "leader_elected" } })
    c:http_server(
      notices.URL,
      { status = { 429, 503, 429, 200 }, headers = { ["Retry-After"] = "30" } }
    )
    c:set_wall(nil, 1700000000000)
    c:start()
    for _ = 1, 3 do
      c:run_until(function()
        return #notices.received(c) > 0
      end, 10000)
      c:run_for(10000)
      local leader = c:wait_leader()
      c:crash(leader.id)
      c:restart(leader.id)
    end
    c:run_until(function()
      return #notices.received(c) >= 4
    end, 100000, "the fourth attempt")
    for i = 1, 3 do
      t.ge(gaps(c)[i], 29.9)
      t.le(gaps(c)[i], 35)
    end
  end, { modes = { "sim" }, seeds = 5, timeout_ms = 200000 })

  t.it("can be a date relative to the receiver's clock", function(mode)
    local c <close> = notices.cluster(mode, config { events = { "leader_elected" } }, { n = 1 })
    c:http_server(notices.URL, {
      status = { 503, 200 },
      headers = {
        date = "Sun, 06 Nov 1994 08:49:37 GMT",
        ["retry-after"] = "Sunday, 06-Nov-94 08:49:57 GMT",
      },
    })
    c:start()
    c:run_until(function()
      return #notices.received(c) == 2
    end, 60000)
    t.ge(gaps(c)[1], 20)
    t.le(gaps(c)[1], 21)
  end, { modes = { "sim" } })
end)

t.describe("a command that crashes the leader", function()
  t.it("is retried with backoff and then abandoned [slow]", function(mode)
    local c <close> = notices.cluster(
      mode,
      config {
        argv = { "tell" },
        events = { "member_added" },
        retry_ms = 500,
        retry_max_ms = 60000,
      },
      { spares = 1 }
    )
    c:program("tell")
    c:set_wall(nil, 1700000000000)
    c:start()
    c:wait_leader()
    t.ok(c:add(4, { voter = false }))
    local end_ms, killed = c:now_ms() + 100000, 0
    while c:now_ms() < end_ms do
      local runs = c:programs "tell"
      if #runs > killed then
        killed = #runs
        c:crash(runs[killed].node, { auto_restart = true })
      end
      c:run_for(20)
    end
    t.eq(killed, 5)
    for _, event in pairs(notices.logged(c)) do
      t.eq(event.state, "given_up")
    end
    local runs = c:programs "tell"
    for i = 1, 4 do
      t.ge(runs[i + 1].started_ms - runs[i].started_ms, (500 << i - 1) - 10)
    end
  end, { modes = { "sim" }, seeds = 5, timeout_ms = 300000 })
end)

t.describe("a custom prefix", function()
  t.it("is write-protected before the first event is stored", function(mode)
    local c <close> =
      notices.cluster(mode, config { events = { "leader_elected" }, prefix = "alerts" })
    c:http_server(notices.URL, {})
    c:start()
    wait_for(c, "leader_elected-" .. c:wait_leader(10000):term())
  end, { seeds = 10 })
end)

t.it("a transfer is not an error if an interrupted attempt cannot be recorded in time", function()
  local c <close> =
    notices.cluster("sim", config { timeout_ms = 10000, events = { "leader_elected" } })
  c:http_server(notices.URL, { latency_ms = 5000 })
  c:start()
  c:wait_action { kind = "write", subject = "^notify/attempt" }
  c:run_for(100)
  c:inject { fault = "lose_request", kind = "write", subject = "^notify/attempt" }
  t.ok(c:transfer())
  t.eq(c:events { name = "error" }, {})
end, { modes = { "sim" } })

t.describe("unattended operation [slow]", function()
  local LONG = { modes = { "sim" }, seeds = 1, timeout_ms = 3600000 }

  t.it(
    "reports a dead receiver as a warning and then as an error, until it responds",
    function(mode)
      local c <close> = notices.cluster(
        mode,
        { events = { "leader_elected", "health_change" } },
        { n = 1 }
      )
      c:http_server(notices.URL, { down = true })
      c:start()
      local function problem_after(ms)
        c:run_for(ms)
        return c:node(1):status().problems[1] or {}
      end
      t.eq(problem_after(10000), {})
      t.eq(problem_after(20000).severity, "warning")
      t.match(problem_after(0).cause, "notifications cannot be delivered: .")
      t.eq(problem_after(600000).severity, "error")
      c:http_server(notices.URL, {})
      t.eq(problem_after(61000), {})
      for _, event in pairs(notices.logged(c)) do
        t.ne(event.event, "health_change")
      end
    end,
    LONG
  )

  t.it("keeps reporting a dead receiver under a new leader, without its output", function()
    local c <close> = t.cluster {
      scripts = { "bundled:notify" },
      config = { argv = { "mail" }, events = { "leader_elected" } },
    }
    c:program("mail", { run_ms = 10, code = 1, stderr = "password" })
    c:start()
    c:run_for(70000)
    local old = c:wait_leader()
    t.match(
      old:status().problems[1].cause,
      "cannot be delivered: exit code 1; for its output, run moonkeeper apps logs %w+$"
    )
    t.ok(c:transfer())
    c:run_for(3000)
    t.eq({ #old:status().problems, #c:wait_leader():status().problems }, { 0, 1 })
  end, LONG)

  t.it("sends nothing, and has no work down, while each host is patched", function(mode)
    local c <close> = notices.cluster(mode, {})
    c:http_server(notices.URL, {})
    c:program "work"
    c:program("sh", { run_ms = 100, stdout = "file" })
    c:start()
    local function deploy(name, settings)
      t.ok(c:deploy(name, "bundled:" .. name, { config = settings }))
    end
    deploy("backup", { directory = "/backups" })
    deploy("cron", { jobs = { { name = "j", schedule = "* * * * *", argv = { "sh" } } } })
    deploy("worker", { workers = { { name = "w", argv = { "work" } } } })
    for id = 1, 3 do
      t.ok(c:drain(id))
      c:stop(id)
      c:run_for(180000)
      for _, problem in ipairs(c:wait_leader():status().problems) do
        t.ne(problem.impact, "work")
      end
      c:restart(id)
      c:run_for(5000)
      c:undrain(id)
      c:run_for(60000)
    end
    t.eq(notices.received(c), {})
  end, LONG)
end)
