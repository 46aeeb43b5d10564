-- One table of faults and outcomes for every kind of work that keeps running. The rule:
--
--   Work that fails moves to the next eligible node. If it has failed on all of them, they retry
--   with backoff. After 10 s without working, `status` reports an error.
--
-- To test another kind, add it to lib/exclusive_work.lua. explore/availability.lua combines the
-- faults.
local Work = require "lib.exclusive_work"
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

t.requires "sim"

local function others(id)
  return id % 3 + 1, (id + 1) % 3 + 1
end

local function wait_elsewhere(work, holder, timeout_ms)
  work.c:run_until(function()
    return (work:find_working() or holder) ~= holder
  end, timeout_ms, "the move")
end

local function break_holder(work, c, holder)
  work:set_broken(holder)
  wait_elsewhere(work, holder, work.kind.move_ms or 3000)
  local starts = work:count_starts()
  c:run_for(15000)
  t.eq({ work:count_starts(), work:problems "error" }, { starts, "" })
end

-- Crashes each node on which the work starts. Returns the number of crashes.
local function poison(work, c, for_ms)
  local crashes, until_ms = 0, c:now_ms() + for_ms
  while c:now_ms() < until_ms do
    local id = work:find_node()
    if id and c:node(id):alive() then
      c:run_for(300)
      c:crash(id, { auto_restart = true })
      crashes = crashes + 1
    end
    c:run_for(200)
  end
  return crashes
end

-- Each row has a fault, its outcome and the test. Rows with `needs_singleton` do not apply to
-- leader-only work, which has no orders and no placement.
local TABLE = {
  { "the holder breaks", "the work moves", break_holder, is_quick = true },

  {
    "the holder breaks, and cron is deployed",
    "the work moves",
    function(work, c, holder)
      local jobs = { { name = "report", schedule = "@yearly", argv = { "other" } } }
      t.ok(c:deploy("cron", "bundled:cron", { config = { jobs = jobs }, trial_ms = 0 }))
      break_holder(work, c, holder)
    end,
  },

  {
    "the holder breaks beside healthy work",
    "only the broken work moves",
    function(work, c, holder)
      local workers = { { name = "other", argv = { "other" }, nodes = { "n" .. holder } } }
      t.ok(c:deploy("other", "bundled:worker", { config = { workers = workers }, trial_ms = 1000 }))
      break_holder(work, c, holder)
      t.eq(#c:programs "other", 1)
    end,
  },

  {
    "the holder crashes",
    "notify reports that, but no planned move",
    function(work, c, holder)
      local url, texts = "http://chat.example/", {}
      c:http_server(url, function(_, request)
        table.insert(texts, mk.json.decode(request.body).text:match "^%b[] (.*)")
      end)
      t.ok(
        c:deploy(
          "notify",
          "bundled:notify",
          { config = { url = url, events = { "singleton_failover" } }, trial_ms = 0 }
        )
      )
      c:crash(holder)
      c:run_for(6000)
      local second = work:wait_working(100)
      work:move(6 - holder - second)
      c:run_for(6000)
      c:drain(6 - holder - second, 0)
      c:run_for(6000)
      t.eq(work:find_working(), second)
      t.eq(
        texts,
        { ("singleton %s failed over from n%d to n%d"):format(work.kind.name, holder, second) }
      )
    end,
    needs_singleton = true,
  },

  {
    "two hosts break",
    "the work reaches the third",
    function(work, _, holder)
      local broken, spared = others(holder)
      work:set_broken(holder, broken)
      work:wait_working((work.kind.two_moves_ms or 6000) + (work.kind.detect_ms or 0), spared)
    end,
  },

  {
    "all hosts break",
    "they retry with backoff, and status reports an error",
    function(work, c)
      work:set_broken(1, 2, 3)
      c:run_until(function()
        return work:problems "error" ~= ""
      end, 13000, "the error")
      local starts = work:count_starts()
      for _ = 1, 60 do
        c:run_for(1000)
        t.match(work:problems "error", ".")
      end
      t.le(work:count_starts() - starts, 30)
    end,
  },

  {
    "all hosts break, and one is repaired",
    "the work reaches it",
    function(work, c, holder)
      work:set_broken(1, 2, 3)
      c:run_for(120000)
      work:set_broken(others(work:find_node() and others(work:find_node()) or holder))
      work:wait_working(work.kind.repair_ms or 12000 + 2 * (work.kind.detect_ms or 0))
      c:run_until(function()
        return work:problems "error" == ""
      end, 30000, "the end of the error")
    end,
  },

  {
    "the holder's node crashes",
    "the work moves at once",
    function(work, c, holder)
      c:crash(holder)
      wait_elsewhere(work, holder, 500)
    end,
  },

  {
    "the holder loses power as the leader",
    "the work moves after its lease",
    function(work, c, holder)
      if c:leader().id ~= holder then
        t.ok(c:transfer(holder))
      end
      c:crash(holder, { host = true })
      wait_elsewhere(work, holder, work.kind.host_failure_ms)
    end,
  },

  {
    "the work crashes its nodes",
    "it is delayed until an operator starts it",
    function(work, c)
      local crashes = poison(work, c, 100000)
      -- The delays are random, so one of them may just have ended.
      if not work:problems("error"):find "in a row" then
        crashes = crashes + poison(work, c, 20000)
      end
      t.le(crashes, 10)
      t.match(work:problems "error", "nodes in a row have failed while it was starting")
      work:order()
      work:wait_working(3000)
    end,
    needs_singleton = true,
  },

  {
    "holders are isolated in turn",
    "that does not count as crashes",
    function(work, c, holder)
      for _ = 1, 6 do
        c:isolate(holder)
        wait_elsewhere(work, holder, work.kind.host_failure_ms + 3000)
        c:heal()
        c:run_for(3000)
        holder = work:wait_working(3000)
      end
    end,
  },

  {
    "nodes crash, but other attempts end normally",
    "the work is not delayed",
    function(work, c)
      for _ = 1, 6 do
        t.ok(c:reload(work:find_node(), { force = true }))
        c:run_for(1000)
        local holder = work:wait_working(100)
        c:crash(holder)
        wait_elsewhere(work, holder, 500)
        c:run_for(3000)
        c:restart(holder)
        c:run_for(4000)
      end
    end,
    needs_singleton = true,
  },

  {
    "a node is drained while all hosts are broken",
    "the drain succeeds",
    function(work, c, holder)
      work:set_broken(1, 2, 3)
      c:run_for(60000)
      t.ok(c:drain(holder, 20000))
      c:run_for(15000) -- The backoff of that node ends.
      t.ok(c:drain(holder, 2000))
    end,
  },

  {
    "an operator stops the work",
    "it stays stopped without an error",
    function(work, c, holder)
      local starts, idle =
        work:count_starts(), 'moonkeeper_script_singleton_idle{app="web",name="%s"}'
      work:order "stopped"
      c:run_for(1000)
      c:crash(holder)
      c:restart(holder)
      work:deploy { labels = { "none" } }
      work:deploy()
      c:run_for(12000)
      t.eq({ work:count_starts(), work:problems "error", work:find_node() }, { starts, "" })
      t.eq(c:node(holder):metrics()[idle:format(work.kind.name)], 1)
      work:order()
      work:wait_working(1000)
    end,
    needs_singleton = true,
  },

  {
    "an operator restarts the work",
    "it restarts once, in place",
    function(work, c, holder)
      local starts = work:count_starts()
      work:order()
      c:run_for(5000)
      t.eq({ work:count_starts(), work:find_working() }, { starts + 1, holder })
      local metrics, values = c:node(holder):metrics(), {}
      for i, name in ipairs { "running", "healthy", "starts_total", "failures_total" } do
        values[i] = metrics[('moonkeeper_script_singleton_%s{app="web",name="%s"}'):format(
          name,
          work.kind.name
        )]
      end
      t.eq(values, { 1, 1, 2, 0 })
    end,
    needs_singleton = true,
  },

  {
    "a version has a misspelled placement",
    "it is rolled back",
    function(work)
      for _, typo in ipairs { { nodes = { "web1" } }, { labels = { "sdd" } } } do
        t.match(t.ok(select(2, work:try_deploy(typo))).message, "no node may run singleton")
        work:wait_working(5000)
      end
    end,
    needs_singleton = true,
  },

  {
    "a version works nowhere",
    "it is rolled back",
    function(work)
      t.match(
        t.ok(select(2, work:try_deploy(work.kind.typo))).message,
        "singleton " .. work.kind.name
      )
      work:wait_working(5000)
      t.err("rejected", work:try_deploy(work.kind.typo))
    end,
    needs_singleton = true,
  },

  {
    "the work is down already",
    "another version is accepted",
    function(work, c)
      work:set_broken(1, 2, 3)
      c:run_for(15000)
      work:deploy(work.kind.typo)
    end,
    needs_singleton = true,
  },
}

-- CI runs every row with a singleton, and a different quarter of the rows with each other kind.
local function choose_mark(kind, row, diagonal)
  if row.is_quick then
    return ""
  end
  if kind == "singleton" or diagonal % 4 == 0 then
    return " [slow]"
  end
  return " [long]"
end

for i, kind in ipairs(mk.unstable.sorted_keys(Work.KINDS)) do
  for j, row in ipairs(TABLE) do
    if Work.KINDS[kind].name or not row.needs_singleton then
      t.it(
        ("%s: if %s, %s%s"):format(kind, row[1], row[2], choose_mark(kind, row, i + j)),
        function()
          local work <close>, c, holder = Work.start(kind)
          row[3](work, c, holder)
          work:count_starts()
        end,
        { seeds = 1, timeout_ms = 1000000 }
      )
    end
  end
end
