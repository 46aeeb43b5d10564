-- Cuts the power of all hosts, and checks what the first one to return does without a quorum.
local t = require "moonkeeper.test"

local RECORDED_MS = 5000 -- A node remembers the changes that it has had for this long.
local QUIET_MS, ALARM_MS = 50000, 65000 -- The report of a lone node lies between these times.

local lone_start = { APP = "notify" }

local function count_losses(c, url)
  local count = 0
  for _, request in ipairs(c:http_requests(url)) do
    if request.body:find "lost quorum" then
      count = count + 1
    end
  end
  return count
end

--- Deploys notify as `lone_start.APP`, and restarts `first` long before the other members.
function lone_start.check(oracle, members, first)
  local c = oracle.c
  local url = ("https://chat.example/%d"):format(c:now_ms())
  c:http_server(url, { status = 200 })
  t.ok(c:deploy(lone_start.APP, "bundled:notify", { config = { url = url }, trial_ms = 0 }))
  c:run_for(RECORDED_MS)
  local backlog = count_losses(c, url) -- An earlier deployment may have left events undelivered.

  for _, node in ipairs(members) do
    c:crash(node.id, { host = true })
  end
  local programs = #oracle:list_programs()
  c:restart(first.id)
  c:run_for(QUIET_MS)
  t.eq(count_losses(c, url), backlog)
  if math.random(2) == 1 then
    c:run_for(ALARM_MS - QUIET_MS + math.random(15000))
    t.eq(count_losses(c, url), backlog + 1)
  end
  t.eq(#oracle:list_programs(), programs)

  for _, node in ipairs(members) do
    if node ~= first then
      c:restart(node.id)
    end
  end
end

return lone_start
