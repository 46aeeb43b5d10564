-- Warnings that predict an outage have their own codes, which bundled:notify sends by default.
local t = require "moonkeeper.test"
local notices = require "lib.notices"

t.requires "sim"

local LONG = { timeout_ms = 600000 }

local function new_cluster(script, config, n)
  local c = t.cluster {
    n = n,
    scripts = {
      { script = script, config = config },
      { script = "bundled:notify", config = { url = notices.URL, events = { "health_change" } } },
    },
  }
  c:http_server(notices.URL)
  return c
end

local function sent_after(c, ms)
  c:run_for(ms)
  local sent = {}
  for i, notice in ipairs(notices.received(c)) do
    sent[i] = notice.details.code .. (notice.details.resolved and " resolved" or "")
  end
  return sent
end

local function force_drain(c, id)
  local key = ("mk.control/node/n%d/drain"):format(id)
  t.ok(c:propose("kv", "set", { key = key, value = { state = "draining" } }))
end

local function new_jobs(job)
  job.name, job.schedule, job.argv = "job", "@yearly", { "job" }
  return { jobs = { job } }
end

t.it("a cron job that matches no member is at risk", function()
  local c <close> = new_cluster("bundled:cron", new_jobs { labels = { "gone" } }, 1)
  c:start()
  t.eq(sent_after(c, 15000), { "work_at_risk" })
end)

t.it("a prediction that has come true is resolved together with its error [slow]", function()
  local c <close> = new_cluster("bundled:cron", new_jobs { labels = { "gone" } }, 1)
  c:program("job", { run_ms = 10 })
  c:start()
  c:run_for(15000)
  t.ok(c:propose("mk.jobs", "submit", { queue = "cron", kind = "job", slot = "now" }))
  t.eq(sent_after(c, 45000), { "work_at_risk", "app_report" })
  c:set_labels(1, { "gone" })
  t.eq(
    sent_after(c, 45000),
    { "work_at_risk", "app_report", "work_at_risk resolved", "app_report resolved" }
  )
end, LONG)

t.it("a cron job whose node is drained is not at risk [slow]", function()
  local c <close> = new_cluster("bundled:cron", new_jobs { nodes = { "n1" } })
  c:start()
  force_drain(c, 1)
  t.eq(sent_after(c, 15000), {})
  t.match(t.ok(c:node(2):status()).problems[1].cause, "offline or draining")
end)

t.describe("a singleton [slow]", function()
  -- Returns a cluster in which n1 is the holder, and the set of the nodes that fail the check.
  local function start()
    local c = new_cluster("tests/scenarios/scripts/dependent.lua", { use = "check" })
    local is_broken = { false, true, true }
    c:program("dependency", function(node)
      return { code = is_broken[node.id] and 1 or 0 }
    end)
    c:start()
    c:run_for(6000)
    is_broken[2] = false
    return c, is_broken
  end

  t.it("lacks a standby while all other nodes fail the check", function()
    local c <close>, is_broken = start()
    t.eq(sent_after(c, 30000), {})
    is_broken[2] = true
    t.eq(sent_after(c, 30000), { "no_standby" })
    is_broken[3] = false
    t.eq(sent_after(c, 45000), { "no_standby", "no_standby resolved" })
  end, LONG)

  t.it("still lacks a standby when its holder fails too", function()
    local c <close>, is_broken = start()
    is_broken[2] = true
    t.eq(sent_after(c, 30000), { "no_standby" })
    is_broken[1] = true
    t.eq(sent_after(c, 45000), { "no_standby", "app_report" })
  end, LONG)

  t.it("is not expected to pass the check on drained nodes", function()
    local c <close>, is_broken = start()
    force_drain(c, 3)
    force_drain(c, 2)
    is_broken[2] = true
    t.eq(sent_after(c, 30000), {})
  end, LONG)
end)

t.it("tasks that fail on all nodes but one lack a standby [slow]", function()
  local kinds = { job = { argv = { "job" }, retries = 10, retry_ms = 100 } }
  local c <close> = new_cluster("bundled:tasks", { kinds = kinds })
  local last_healthy = 2
  c:program("job", function(node)
    return { run_ms = 100, code = node.id <= last_healthy and 0 or 1 }
  end)
  c:start()
  for _, expected in ipairs { {}, { "no_standby" } } do
    c:run_for(3000)
    for _ = 1, 30 do
      t.ok(c:propose("mk.jobs", "submit", { queue = "tasks", kind = "job" }))
    end
    t.eq(sent_after(c, 15000), expected)
    last_healthy = 1
  end
end, LONG)

t.describe("a missing account [slow]", function()
  local function start(script, config)
    local c = new_cluster(script, config)
    c:program "job"
    c:allow_user "web"
    c:start()
    local leader = c:wait_leader().id
    c:allow_user("web", { node = leader % 3 + 1, allowed = false })
    return c, leader
  end

  t.it("is sent once a job has only one node left", function()
    local c <close>, leader = start("bundled:cron", new_jobs { user = "web" })
    t.eq(sent_after(c, 10000), {})
    c:allow_user("web", { node = leader, allowed = false })
    t.eq(sent_after(c, 10000), { "no_standby" })
  end)

  t.it("puts leader-only work at risk", function()
    local programs = { { name = "job", argv = { "job" }, user = "web" } }
    local c <close> = start("bundled:leader", { programs = programs })
    t.eq(sent_after(c, 10000), { "work_at_risk" })
  end)
end)
