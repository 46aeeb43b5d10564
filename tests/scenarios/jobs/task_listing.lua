-- queue:list and GET /queues/NAME.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"
local controlled = require "lib.controlled_tasks"
local tasks = require "lib.tasks"

t.requires "sim"

local LATER = 3600000

local function get(c, query, user)
  local reply = t.ok(c:node(1):http("GET", "/queues/tasks" .. query, nil, { user = user }))
  return reply.status, mk.json.decode(reply.body), reply.body
end

t.it("lists the tasks of a kind and state with their arguments", function()
  local c <close> = controlled.start(1)
  c:allow_errors "task failed"
  t.match(select(3, get(c, "")), '"tasks": ?%[%]')
  local args = { steps = { "fail" }, padding = ("x"):rep(2000) }
  local id = c:node(1):eval('return mk.queue("tasks"):submit("plain", ...)', args)
  tasks.submit(c, { kind = "retried", delay_ms = LATER })
  tasks.wait(c, id, "failed")

  local runs = c:node(1):eval 'return mk.queue("tasks"):list { state = "failed" }'
  t.eq({ #runs, runs[1].id, runs[1].error, runs[1].args }, { 1, id, "card declined", args })
  t.eq(select(2, get(c, "?kind=plain")), { tasks = runs })
  t.eq(#select(2, get(c, "?kind=&state=&after=")).tasks, 2)
  t.eq(get(c, "?state=dead"), 400)
  t.eq(get(c, "?wait_ms=1"), 400)
  t.eq(get(c, "?kind=unknown"), 404)
end, { seeds = 1 })

t.it("lists only the own tasks of a submitter", function()
  local c <close> = controlled.start(1)
  c:add_user("shop", { "submit plain" })
  c:add_user("stranger", { "read other/" })
  tasks.submit(c, { kind = "plain", delay_ms = LATER })
  local body = mk.json.encode { kind = "plain", delay_ms = LATER }
  t.eq(c:node(1):http("POST", "/queues/tasks", body, { user = "shop" }).status, 201)
  local _, page = get(c, "", "shop")
  t.eq({ #page.tasks, page.tasks[1].owner }, { 1, "shop" })
  t.eq(get(c, "", "stranger"), 403)
end, { seeds = 1 })

t.it("lists each task once, and returns no empty page before the last [slow]", function()
  local c <close> = controlled.start(1)
  tasks.submit_copies(c, 4100, { kind = "plain", concurrency_key = "x", delay_ms = LATER })
  local last = tasks.submit(c, { kind = "retried", delay_ms = LATER })
  local seen = {}
  local count = 0
  local page = { next = "" }
  repeat
    page = select(2, get(c, "?kind=plain&after=" .. page.next))
    for _, task in ipairs(page.tasks) do
      t.eq(seen[task.id], nil)
      seen[task.id] = true
      count = count + 1
    end
  until not page.next
  t.eq(count, 4100)
  t.eq(select(2, get(c, "?kind=retried")).tasks[1].id, last)
  t.eq(select(2, get(c, "?state=failed")), { tasks = {} })
end, { seeds = 1 })
