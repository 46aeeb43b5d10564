-- Helpers that compare the notifications sent by scripts/notify.lua with its event records.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

local notices = {}

notices.URL = "http://hook.example/cluster"
notices.PREFIX = "notify/events/"

-- Creates a cluster. `options` accepts the options of t.cluster, plus `script` to replace the
-- bundled script.
function notices.cluster(mode, config, options)
  local o = { n = 3, mode = mode, script = "bundled:notify" }
  for name, value in pairs(options or {}) do
    o[name] = value
  end
  config.url = config.argv == nil and notices.URL or nil
  o.scripts = {
    { name = "notify", script = o.script, config = config },
    "tests/scenarios/scripts/witness.lua",
  }
  o.script = nil
  local c = t.cluster(o)
  -- It is a part of the test.
  c:http_server("http://witness.example/", { latency_ms = 0, faults = {} })
  return c
end

-- Returns the decoded notifications with their arrival times and response statuses.
function notices.received(c)
  local all = {}
  for i, request in ipairs(c:http_requests(notices.URL)) do
    local notice = mk.json.decode(request.body)
    notice.at_ms, notice.status, notice.delivered = request.at_ms, request.status, request.delivered
    notice.key, notice.node = request.headers["idempotency-key"], request.node
    t.eq(notice.key, notice.id, "the idempotency-key is the event's id")
    all[i] = notice
  end
  return all
end

-- Returns the stored events as a map from ID to record.
function notices.logged(c)
  local found, after = {}, nil
  repeat
    local page =
      t.ok(c:query("kv", "list", { prefix = notices.PREFIX, after = after, limit = 1000 }))
    for _, item in ipairs(page.items) do
      found[item.value.id] = item.value
    end
    after = page.next
  until after == nil or after == mk.null
  return found
end

-- Returns a map from event ID to the time at which a node first applied the entry that marks the
-- event as accepted.
function notices.committed(c)
  local at = {}
  for _, request in ipairs(c:http_requests()) do
    local id = request.url:match "^http://witness.example/%?(.*)$"
    if id and not at[id] then
      at[id] = request.at_ms
    end
  end
  return at
end

-- Returns true if a node has started in the interval without having shut down first.
local function has_crashed(c, node, from_ms, until_ms)
  for _, event in ipairs(c:events { node = node, since_ms = from_ms }) do
    if event.name == "shutdown" or event.time_ms > until_ms then
      return false
    end
    if event.name == "witness.started" then
      return true
    end
  end
  return false
end

-- Checks that a node never resends a notification under the same token after the receiver has
-- acknowledged it, even if the delivery record could not be committed. Do not use this check in
-- tests that pause nodes, because the task can then be canceled before it processes the response.
function notices.check_no_resend(c)
  local accepted_ms = {}
  for _, notice in ipairs(notices.received(c)) do
    local what = notice.id .. " under token " .. notice.token
    -- A node's own alarms keep the token 0 after a crash, which can precede the record of their
    -- delivery.
    if accepted_ms[what] and not has_crashed(c, notice.node, accepted_ms[what], notice.at_ms) then
      t.fail(
        ("%s was accepted at %.3f ms, and sent again at %.3f ms by %s"):format(
          what,
          accepted_ms[what],
          notice.at_ms,
          notice.node
        )
      )
    end
    if notice.delivered and notice.status // 100 == 2 then
      accepted_ms[what] = notice.at_ms
    end
  end
end

-- Checks that every stored event was delivered or summarized, and that none was resent after its
-- delivery record was committed. late_ms is the maximum request latency. Returns the number of
-- accepted events.
function notices.check(c, late_ms)
  local logged = c:run_until(function()
    local all = notices.logged(c)
    for _, value in pairs(all) do
      if value.state == "pending" then
        return nil
      end
    end
    return all
  end, 120000, "no event is pending")
  local committed, accepted = nil, {}
  c:run_until(function()
    committed = notices.committed(c)
    for id, value in pairs(logged) do
      if value.state == "accepted" and not committed[id] then
        return false
      end
    end
    return true
  end, 20000, "every successful delivery is recorded")
  for _, notice in ipairs(notices.received(c)) do
    accepted[notice.id] = accepted[notice.id] or notice.status == 200
    local at_ms, value = committed[notice.id], logged[notice.id]
    if at_ms and notice.at_ms > at_ms + late_ms and not (value and notice.token < value.token) then
      t.fail(
        ("%s was sent at %.3f ms (token %d), but its delivery was recorded by %.3f ms (token %d)"):format(
          notice.id,
          notice.at_ms,
          notice.token,
          at_ms,
          value and value.token or 0
        )
      )
    end
  end
  local count = 0
  for id, value in pairs(logged) do
    if value.state == "accepted" then
      count = count + 1
      t.ok(accepted[id], id .. " is recorded as accepted, but the receiver never accepted it")
    else
      t.eq(value.state, "summarized", id)
    end
  end
  return count
end

return notices
