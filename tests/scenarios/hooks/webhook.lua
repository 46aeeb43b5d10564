-- The webhook example: a newly elected leader posts to a webhook and retries on failure.
local t = require "moonkeeper.test"
local mk = require "moonkeeper"
local apps = require "lib.apps"

local SCRIPT, URL = "tests/scenarios/scripts/webhook.lua", "http://hooks.example/team"

local function start(app, mode, behavior)
  return app.start({ n = 3, mode = mode }, { webhook = { url = URL } }, function(c)
    c:http_server(URL, behavior)
  end)
end

local function elections(c)
  local seen = {}
  for i, request in ipairs(c:http_requests(URL)) do
    seen[i] = mk.json.decode(request.body)
    t.eq(request.headers["idempotency-key"], "elected-" .. seen[i].term)
    t.eq(request.headers["content-type"], "application/json")
    t.eq(seen[i].leader, "n" .. request.node, "the new leader sends the request")
  end
  return seen
end

local function count_by_term(c)
  local counts = {}
  for _, election in ipairs(elections(c)) do
    counts[election.term] = (counts[election.term] or 0) + 1
  end
  return counts
end

t.describe("webhook.lua", function()
  apps.it(
    "posts one notification per election if the receiver accepts it",
    SCRIPT,
    function(app, mode)
      local c <close> = start(app, mode, { status = 204, latency_ms = { 1, 20 } })
      for round = 1, 2 do
        local leader = c:wait_leader()
        c:run_until(function()
          return count_by_term(c)[leader:term()]
        end, 10000, "the request arrives")
        if round == 1 then
          c:crash(leader.id)
        end
      end
      -- The winner of a close election can be replaced at once, so there may be more than two
      -- terms.
      for term, count in pairs(count_by_term(c)) do
        t.eq(count, 1, "requests for term " .. term)
      end
    end,
    { modes = { "sim", "real" }, seeds = 10 }
  )

  apps.it("retries with backoff and finally raises an error", SCRIPT, function(app, mode)
    local c <close> = start(app, mode, { status = { 500, 200 } })
    c:allow_errors "webhook gave up"
    c:run_until(function()
      return #elections(c) == 2
    end, 10000, "the second attempt")
    t.eq(elections(c)[1], elections(c)[2])
    if mode == "sim" then
      c:http_server(URL, { down = true })
      c:crash(c:leader().id)
      c:run_for(20000)
      local errors = c:events { name = "error" }
      t.eq(#errors, 1)
      t.match(errors[1].message, "webhook gave up for term")
    end
  end, { modes = { "sim", "real" }, seeds = 3 })
end)
