-- `status` reports a request that a task attempts after it has received its cancellation.
local app = require "lib.source_app"
local t = require "moonkeeper.test"

t.requires "sim"

-- Cancels a task with this body, in which line 2 begins. Returns the cluster.
local function cancel_after(body)
  local c = app.start(
    ("local task = mk.task.spawn(function()\n%s\nend)\n%s"):format(
      body,
      "mk.timer.after(600, function() task:cancel() end)"
    )
  )
  c:http_server("http://api/", {})
  c:run_for(1000)
  return c
end

local function in_close_handler(request)
  local handler = "{ __close = function() %s end }"
  return ("local _ <close> = setmetatable({}, %s) idle()"):format(handler:format(request))
end

for _, request in ipairs {
  "mk.http.post('http://api/', { check = true })",
  "mk.kv.delete 'claim'",
  "if mk.kv.get 'claim' then mk.kv.delete 'claim' end",
  "mk.task.with_timeout(100, mk.kv.delete, 'claim')",
  "mk.queue('q'):submit 'cleanup'",
  "assert(mk.lock.with('a', print))",
  "mk.exec.run({ 'cleanup' }, { check = true })",
  "mk.fs.remove 'claim'",
  "mk.net.connect 'api:80'",
  "mk.cluster.call('n1', 'leave')",
} do
  t.it(request .. " is reported in a <close> handler and after pcall", function()
    for _, body in ipairs { in_close_handler(request), "pcall(idle) " .. request } do
      local c <close> = cancel_after(body)
      local problem = t.ok(app.find_problem(c, "app_report"), body)
      t.eq(problem.severity, "warning")
      t.match(problem.cause, "the request at app:2 was dropped")
      t.match(problem.remedy, "mk.task.defer")
    end
  end)
end

t.it("the warning about a dropped request ends after 10 minutes [slow]", function()
  local c <close> = cancel_after "pcall(idle) mk.kv.delete 'claim'"
  c:run_for(590000)
  t.ok(app.find_problem(c, "app_report"))
  c:run_for(15000)
  t.eq(app.find_problem(c, "app_report"), nil)
end, { timeout_ms = 700000 })

t.it("deferred requests, interrupted ones and the API's own cleanup are not reported", function()
  for _, body in ipairs {
    "mk.task.defer(function() mk.http.post('http://api/', { check = true }) end) idle()",
    "while true do mk.kv.set('a', 1) end",
    "local _ <close> = assert(mk.lock.acquire 'a') idle()",
    "local _ <close> = assert(mk.lease.grant(5000)) idle()",
    "local _ <close> = assert(mk.kv.watch 'a') idle()",
    "local lock = assert(mk.lock.acquire 'a') pcall(idle) lock:release()",
    "assert(mk.lock.with('a', idle))",
  } do
    local c <close> = cancel_after(body)
    t.eq(app.find_problem(c, "app_report"), nil, body)
  end
end)
